/** Makes a request that the server deduplicates by its id safe to repeat, even after a restart. */

import { isFinal } from '../accounts.js'
import { getMetadata, type ReadTransaction, setMetadata } from '../core/store.js'
import { sha256 } from '../sha256.js'
import type { Login } from './context.js'

/** A later call with the same arguments is a new request. */
const TTL_MS = 24 * 60 * 60_000

/**
 * Calls `request` with an id that is the same for equal `parameters` until the outcome is known.
 */
export async function withRequestId<Result>(
  { store }: Login,
  parameters: unknown[],
  request: (id: string) => Promise<Result>,
): Promise<Result> {
  const hash = (await sha256(new TextEncoder().encode(JSON.stringify(parameters)))).join()
  const load = async (tx: ReadTransaction) =>
    ((await getMetadata(tx, 'requestIds')) ?? []).filter(
      ({ createdMs }) => Math.abs(Date.now() - createdMs) < TTL_MS,
    )
  const id = await store.write(async (tx) => {
    const entries = await load(tx)
    const id = entries.find((entry) => entry.hash === hash)?.id
    if (id) return id
    const entry = { hash, id: crypto.randomUUID(), createdMs: Date.now() }
    setMetadata(tx, 'requestIds', [...entries, entry])
    return entry.id
  })
  const forget = () =>
    store.write(async (tx) =>
      setMetadata(
        tx,
        'requestIds',
        (await load(tx)).filter((entry) => entry.id !== id),
      ),
    )
  try {
    const result = await request(id)
    await forget()
    return result
  } catch (error) {
    if (isFinal(error)) await forget()
    throw error
  }
}
