/**
 * Transactions on history transfers. A state change and the signal that announces it are stored
 * together, so a transfer resumes after an interruption at any point.
 */

import { create, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import type { HistoryTransferRow } from '../core/history_rows.js'
import { SIGNAL_ID_PREFIX } from '../core/history_state.js'
import { SYSTEM_CHAT } from '../core/ids.js'
import { getOrCreateChat, nextLocalId } from '../core/messages.js'
import type { Credentials, Store, WriteTransaction } from '../core/store.js'
import { SignalSchema } from '../gen/roost/history/v1/history_pb.js'
import { Kind } from '../gen/roost/v1/messaging_pb.js'
import type { TabMessage } from '../tab_leader.js'

/** The dependencies of the history code. */
export interface HistoryContext {
  account: Credentials
  /** Writes must fail once `account` is no longer the store's account. */
  store: Pick<Store, 'read' | 'write'>
  /** Delivers a message to this tab and all others. */
  broadcast: (message: TabMessage) => void
}

type SignalBody = MessageInitShape<typeof SignalSchema>['signal']

/** A change to a transfer. It may await only the store, so cryptography is done beforehand. */
export type Change = (transfer: TransferTransaction) => Promise<void>

/** One transfer within a write transaction. */
export class TransferTransaction {
  constructor(
    readonly tx: WriteTransaction,
    private readonly user: string,
    readonly row: HistoryTransferRow,
  ) {}

  async set(patch: Partial<HistoryTransferRow>): Promise<void> {
    this.tx.put('historyTransfers', Object.assign(this.row, patch, { changedAtMs: Date.now() }))
  }

  async remove(): Promise<void> {
    this.tx.delete('historyTransfers', this.row.id)
  }

  /** Adds a signal for the user's other devices to the outbox. */
  async signal(signal: SignalBody): Promise<void> {
    const { tx, user } = this
    const chat = await getOrCreateChat(tx, user)
    const localId = nextLocalId(chat, Date.now())
    tx.put('chats', chat)
    const body = toBinary(SignalSchema, create(SignalSchema, { transfer: this.row.id, signal }))
    const id = SIGNAL_ID_PREFIX + crypto.randomUUID()
    tx.put('outbox', { to: user, localId, id, kind: Kind.DATA, body })
  }

  /** Schedules the deletion of a part from the server. */
  async deletePart(id: string | undefined): Promise<void> {
    if (!id) return
    // The system chat has no files of its own, so its keys are free.
    const range = { first: [SYSTEM_CHAT], last: [SYSTEM_CHAT, Infinity], reverse: true, limit: 1 }
    const [last] = await this.tx.scan('transfers', range)
    const localId = (last?.localId ?? 0) + 1
    this.tx.put('transfers', { chat: SYSTEM_CHAT, localId, type: 'cancel', owner: this.user, id })
  }

  /** Enters a final state and erases the keys. The sender also deletes its remaining uploads. */
  async end(state: 'done' | 'canceled' | 'failed'): Promise<void> {
    // A receiver must not delete files that it has not authenticated: they could be any of the
    // user's files.
    if (this.row.role === 'sender')
      for (const { fileId } of this.row.pendingParts) await this.deletePart(fileId)
    await this.deletePart(this.row.uploadId)
    await this.set({ state, secrets: {}, digits: undefined, pendingParts: [], uploadId: undefined })
  }

  /** Ends the transfer on both devices. */
  async abort(state: 'canceled' | 'failed'): Promise<void> {
    await this.signal({ case: 'abort', value: { isFailure: state === 'failed' } })
    await this.end(state)
  }
}

/** Returns a transfer in its initial state. */
export function newTransfer(
  fields: Pick<HistoryTransferRow, 'id' | 'role' | 'receiverName' | 'secrets' | 'peer'>,
): HistoryTransferRow {
  return {
    state: 'requested',
    isAuthenticated: false,
    progress: 0,
    startedAtMs: Date.now(),
    storedParts: 0,
    pendingParts: [],
    ...fields,
  }
}

/** Runs a write transaction, then has the leader tab send its signals and continue. */
export async function commit<Result>(
  { store, account, broadcast }: HistoryContext,
  fn: (tx: WriteTransaction) => Promise<Result>,
): Promise<Result> {
  const result = await store.write(fn)
  broadcast({ type: 'flush', chat: account.user })
  broadcast({ type: 'history' })
  return result
}

/** Applies a change, unless the transfer has left the state in which the caller read it. */
export function changeTransfer(
  context: HistoryContext,
  { id, state }: Pick<HistoryTransferRow, 'id' | 'state'>,
  change: Change,
): Promise<boolean> {
  return commit(context, async (tx) => {
    const row = await tx.get('historyTransfers', id)
    if (row?.state !== state) return false
    await change(new TransferTransaction(tx, context.account.user, row))
    return true
  })
}
