/** Browser entry point of the Roost SDK. */

import { Roost, type RoostOptions } from './client.js'
import { StorageError } from './core/errors.js'
import { getMetadata, type Store, setMetadata } from './core/store.js'
import { openIndexedDb } from './indexeddb.js'
import { tabLeaderElection } from './tab_leader.js'

export * from './client.js'
export { imageName } from './core/image_headers.js'
export {
  makeAvatar,
  mayContainLocation,
  type PreparedImage,
  prepareImage,
} from './image_encoding.js'

/**
 * Opens the client in a page or service worker. All tabs of a browser share one device, and one of
 * them holds the connection.
 *
 * `name` selects the IndexedDB database (default `roost`). Unless `nodes` is given, the cluster is
 * discovered through `seedNode` (default: the page's origin).
 *
 * @throws `StorageError` if IndexedDB is unavailable.
 * @example
 * const roost = await open({ name: 'my-chat' })
 */
export async function open(
  options: Partial<RoostOptions> & { name?: string; seedNode?: string } = {},
): Promise<Roost> {
  const name = options.name ?? 'roost'
  const store = options.store ?? (await openIndexedDb(name).catch(failToOpen))
  const seedNode = (options.seedNode ?? location.origin).replace(/\/$/, '')
  const nodes = options.nodes ?? (await discoverNodes(store, seedNode).catch(failToOpen))
  const isBackground = typeof document === 'undefined'
  const roost = await Roost.open({
    leaderElection: (onMessage) => tabLeaderElection(name, onMessage),
    isBackground,
    loadEncryption,
    ...options,
    nodes,
    store,
  })
  addEventListener('online', () => roost.reconnect())
  if (!isBackground) document.addEventListener('visibilitychange', () => roost.reconnect())
  return roost
}

async function loadEncryption(): Promise<BufferSource> {
  // Let the page paint first. A hidden page has no frames, and a worker no such function.
  await new Promise((resolve) => {
    globalThis.requestAnimationFrame?.(() => setTimeout(resolve))
    setTimeout(resolve, PAINT_WAIT_MS)
  })
  const url = new URL('./encryption.wasm', import.meta.url)
  const response = await fetch(url, { signal: AbortSignal.timeout(MODULE_TIMEOUT_MS) })
  if (!response.ok) throw new Error(`status ${response.status}`)
  return response.arrayBuffer()
}

function failToOpen(cause: unknown): never {
  throw new StorageError('cannot open IndexedDB', cause)
}

/**
 * Returns `seedNode` and the nodes that it lists. Falls back to the cached list if `seedNode` does
 * not respond.
 */
async function discoverNodes(store: Store, seedNode: string): Promise<string[]> {
  const cachedNodes = (await store.read((tx) => getMetadata(tx, 'nodes'))) ?? []
  const request = fetch(`${seedNode}/chat.json`, {
    signal: AbortSignal.timeout(DISCOVERY_TIMEOUT_MS),
  })
    .then((response) => response.json() as Promise<{ nodes: string[] }>)
    .catch(() => undefined)
  // A full store must not prevent the page from opening.
  request
    .then((config) => config && store.write(async (tx) => setMetadata(tx, 'nodes', config.nodes)))
    .catch(console.warn)
  const timeout = new Promise<undefined>(
    (resolve) => cachedNodes.length > 0 && setTimeout(resolve, CACHED_NODES_FALLBACK_MS),
  )
  const config = await Promise.race([request, timeout])
  return [...new Set([seedNode, ...(config?.nodes ?? cachedNodes)])]
}

const DISCOVERY_TIMEOUT_MS = 2_000
/** On a slow network, the cached node list is used after this long. */
const CACHED_NODES_FALLBACK_MS = 200
/** Enough for the WebAssembly module at 16 kbit/s. */
const MODULE_TIMEOUT_MS = 120_000
const PAINT_WAIT_MS = 100
