/** The record of actions that the server has rejected after their calls had returned. */

import { getMetadata, setMetadata, type WriteTransaction } from './store.js'
import type { Failure } from './types.js'

/** Older failures are dropped. */
const FAILURES_MAX = 100

export async function addFailure(
  tx: WriteTransaction,
  failure: Omit<Failure, 'id'>,
): Promise<void> {
  const failures = await tx.scan('failures')
  for (const { id } of failures.slice(0, 1 - FAILURES_MAX)) tx.delete('failures', id)
  // An id is not reused, because another tab may be about to dismiss it.
  const id = ((await getMetadata(tx, 'lastFailureId')) ?? 0) + 1
  setMetadata(tx, 'lastFailureId', id)
  tx.put('failures', { ...failure, id })
}
