/** Roost in a browser. */

import { type Options, Roost } from './client.js'
import { keep, type Store, value } from './core/store.js'
import { openIndexedDb } from './indexeddb.js'
import { browserOwner } from './owner.js'

export * from './client.js'
export { isPicture, textOf } from './core/body.js'
export { NotSentYet, SignedOut, type Draft } from './core/outbox.js'
export { isGroup, isService, isStoreFull, needsConsent, ROOST_CHAT, type Account, type AccountChange, type Chat, type Content, type FileInfo, type Message, type Person, type Sent } from './core/store.js'
export { PushService } from './gen/roost/accounts/v1/accounts_pb.js'
export { Code, GroupRole, Subscription } from './gen/roost/v1/messaging_pb.js'
export type { ConnectionState } from './owner.js'
export { faceOf, mayContainLocation, type Picture, pictureOf } from './picture.js'

/** Opens this browser's device, in a page or a service worker. All its tabs are one device, and one of them is connected. */
export async function open(options: Partial<Options> & { name?: string; home?: string } = {}): Promise<Roost> {
  const name = options.name ?? 'roost'
  const store = options.store ?? (await openIndexedDb(name))
  const home = (options.home ?? location.origin).replace(/\/$/, '')
  const nodes = options.nodes ?? (await findNodes(store, home))
  const isBackground = typeof document === 'undefined'
  const roost = await Roost.open({ owner: (hear) => browserOwner(name, hear), isBackground, ...options, nodes, store })
  addEventListener('online', () => roost.check())
  if (!isBackground) document.addEventListener('visibilitychange', () => roost.check())
  return roost
}

/** The node `home`, which is that of this page by default, and the others. If the node does not answer, those that it has named last. */
async function findNodes(store: Store, home: string): Promise<string[]> {
  const known = (await store.read((rows) => value(rows, 'nodes'))) ?? []
  const asking = fetch(`${home}/chat.json`, { signal: AbortSignal.timeout(ANSWER_WITHIN_MS) })
    .then((answer) => answer.json() as Promise<{ nodes: string[] }>)
    .catch(() => undefined)
  // A full store must not keep the page from opening.
  asking.then((named) => named && store.write(async (rows) => keep(rows, 'nodes', named.nodes))).catch(console.warn)
  const late = new Promise<undefined>((resolve) => known.length > 0 && setTimeout(resolve, KNOWN_AFTER_MS))
  const named = await Promise.race([asking, late])
  return [...new Set([home, ...(named?.nodes ?? known)])]
}

const ANSWER_WITHIN_MS = 2_000
/** On a slow network, the page opens with the nodes that it knows. */
const KNOWN_AFTER_MS = 200
