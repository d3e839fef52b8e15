/**
 * Queries on the stored state of history transfers. The code that runs them is in `../history` and
 * is loaded on demand.
 */

import { type Envelope, Kind } from '../gen/roost/v1/messaging_pb.js'
import type { HistoryTransferRow } from './history_rows.js'
import type { ReadTransaction } from './store.js'

/** Prefix of the ids of the messages that carry a `Signal`. */
export const SIGNAL_ID_PREFIX = 'history-'

/** Minimum length of an archive's passphrase. Anyone who has the file can guess without limit. */
export const PASSPHRASE_LENGTH_MIN = 12

/** Whether a queue entry is a signal from one of the user's own devices. */
export const isHistorySignal = ({ kind, id, from, to, group }: Envelope, me: string): boolean =>
  kind === Kind.DATA && id.startsWith(SIGNAL_ID_PREFIX) && from === me && !to && !group

/** Whether a transfer has not reached a final state. */
export const isActive = ({ state }: HistoryTransferRow): boolean =>
  state !== 'done' && state !== 'canceled' && state !== 'failed'

/** Requests from different devices within this time are flagged. */
export const CONTEST_WINDOW_MS = 15 * 60_000

/**
 * Whether a request must stay hidden until the user has closed this device's own request. While
 * they expect digits, a stranger could pass its device name off as the digits.
 */
export const isWithheld = (request: HistoryTransferRow, all: HistoryTransferRow[]): boolean =>
  request.role === 'sender' &&
  request.state === 'requested' &&
  all.some(
    ({ role, state, startedAtMs }) =>
      role === 'receiver' &&
      state !== 'done' &&
      request.startedAtMs - startedAtMs < CONTEST_WINDOW_MS,
  )

/** Whether there are unhandled signals or active transfers. */
export async function hasHistoryWork(tx: ReadTransaction): Promise<boolean> {
  const signals = await tx.scan('historySignals', { limit: 1 })
  return signals.length > 0 || (await tx.scan('historyTransfers')).some(isActive)
}
