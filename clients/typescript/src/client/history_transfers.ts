/**
 * Entry points for history transfers. The methods of `Roost` with the same names document the
 * behavior.
 */

import { isWithheld } from '../core/history_state.js'
import type { HistoryTransfer } from '../core/types.js'
import type { History } from '../history/index.js'
import type { ClientContext } from './context.js'

/** Loads the history code for the signed-in device. */
export async function load(context: ClientContext): Promise<History> {
  const login = context.login()
  const { History } = await import('../history/index.js')
  return new History({ ...login, broadcast: (message) => context.broadcast(message) }, (fraction) =>
    context.emit({ type: 'archiveProgress', fraction }),
  )
}

export async function getHistoryTransfers(context: ClientContext): Promise<HistoryTransfer[]> {
  const rows = await context.store.read((tx) => tx.scan('historyTransfers'))
  return rows
    .filter((row) => !isWithheld(row, rows))
    .sort((a, b) => a.startedAtMs - b.startedAtMs)
    .map(({ id, role, state, receiverName, isAuthenticated, digits, progress, ...row }) => ({
      id,
      isSender: role === 'sender',
      state,
      receiverName,
      isAuthenticated,
      digits,
      progress,
      errorCode: row.errorCode,
      isStoreFull: row.isStoreFull,
      isContested: row.isContested,
      hasLinkSecret: row.hasLinkSecret,
    }))
}
