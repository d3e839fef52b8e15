/** The operations on the store that only a tab with `Calls` needs. */

import { toCallContent } from '../core/call_entry.js'
import type { CallKey, CallState, Invitation, Negotiation } from '../core/call_state.js'
import { findEntry, updateCall } from '../core/calls.js'
import { encryptionOf } from '../core/encryption.js'
import { getOrCreateChat } from '../core/messages.js'
import { enqueueMessage } from '../core/outbox.js'
import {
  type Credentials,
  getMetadata,
  type ReadTransaction,
  setMetadata,
  type WriteTransaction,
} from '../core/store.js'
import type { Encryption } from '../core/types.js'
import { markRead } from '../core/unread.js'
import { CallError } from './types.js'

const isPaused = (encryption?: Encryption) => encryption === 'newKey' || encryption === 'downgraded'

/** Starts a call in a tab, and queues its invitation. */
export async function startCall(
  tx: WriteTransaction,
  account: Credentials,
  { id, chat, isVideo }: Omit<Invitation, 'isEncrypted'>,
  tab: string,
  nowMs: number,
): Promise<CallState> {
  const encryption = encryptionOf(account, await getOrCreateChat(tx, chat))
  if (isPaused(encryption)) throw new CallError('paused')
  const invitation = { id, chat, isVideo, isEncrypted: encryption === 'on' }
  const call = await updateCall(tx, account, { type: 'start', call: invitation, tab }, nowMs)
  if (call?.tab !== tab) throw new CallError('busy')
  const { localId } = await enqueueMessage(tx, account, chat, toCallContent({ isVideo }), id, nowMs)
  const row = await tx.get('outbox', [chat, localId])
  if (row) tx.put('outbox', { ...row, isUrgent: true, staleAtMs: call.deadlineMs })
  return call
}

/** Removes and returns the signals that wait for a tab's connection. */
export async function takeSignals(tx: WriteTransaction, tab: string): Promise<Negotiation[]> {
  const call = await getMetadata(tx, 'call')
  if (call?.tab !== tab) return []
  setMetadata(tx, 'call', { ...call, received: [] })
  return call.received
}

/** Returns the device's call, and the reason why it must not go on, if there is one. */
export async function readCall(tx: ReadTransaction) {
  const [call, ended] = [await getMetadata(tx, 'call'), await getMetadata(tx, 'endedCall')]
  if (!call) return { ended }
  const isCalling = call.isOutgoing && call.phase === 'invited'
  if (isCalling && (await findEntry(tx, call))?.status?.type === 'rejected')
    return { call, ended, obstacle: 'rejected' as const }
  const isUnwanted =
    (await tx.get('profiles', call.chat))?.isBlocked || (await getMetadata(tx, 'isRemoved'))
  const obstacle = isUnwanted ? ('hungUp' as const) : undefined
  return {
    call,
    ended,
    obstacle,
    isPaused: isPaused((await tx.get('chats', call.chat))?.encryption),
  }
}

/** Marks a chat as read if a call's entry is its only unread message. */
export async function markEntryRead(tx: WriteTransaction, call: CallKey): Promise<void> {
  const chat = await getOrCreateChat(tx, call.chat)
  if (chat.derived?.unread !== 1 || !(await findEntry(tx, call))?.isUnread) return
  await markRead(tx, chat)
  tx.put('chats', chat)
}
