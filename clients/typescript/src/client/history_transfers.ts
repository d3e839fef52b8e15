/**
 * Entry points for history transfers. The methods of `Roost` with the same names document the
 * behavior.
 */

import type { HistoryTransfer } from '../core/history_rows.js'
import { isWithheld } from '../core/history_state.js'
import { getMetadata, type ReadTransaction } from '../core/store.js'
import type { History } from '../history/index.js'
import { type ClientContext, isSameDevice, NO_ACCOUNT_MESSAGE } from './context.js'

export async function history(context: ClientContext): Promise<History> {
  const { History } = await import('../history/index.js')
  const account = context.account
  if (!account) throw new Error(NO_ACCOUNT_MESSAGE)
  const { store } = context
  const checkAccount = async (tx: ReadTransaction): Promise<void> => {
    if (!isSameDevice(account, await getMetadata(tx, 'account')))
      throw new Error(NO_ACCOUNT_MESSAGE)
  }
  return new History({
    account,
    store: {
      read: (fn) => store.read((tx) => checkAccount(tx).then(() => fn(tx))),
      write: (fn) => store.write((tx) => checkAccount(tx).then(() => fn(tx))),
    },
    broadcast: (message) => context.broadcast(message),
  })
}

export async function getHistoryTransfers(context: ClientContext): Promise<HistoryTransfer[]> {
  const rows = await context.store.read((tx) => tx.scan('historyTransfers'))
  return rows
    .filter((row) => !isWithheld(row, rows))
    .sort((a, b) => a.startedAtMs - b.startedAtMs)
    .map(({ secrets: _, ...row }) => row)
}
