/**
 * Unread messages. A user's devices agree on them because they share one queue, and tell each other
 * the position in it up to which a chat has been read.
 */

import { END } from './order.js'
import { covers } from './session.js'
import type { AlertState, ChatRow, KeyRange, WriteTransaction } from './store.js'
import type { Cursor } from './types.js'

/** Returns the range of a chat's unread messages, in their order. */
export function unreadIn(chat: string): KeyRange {
  return { index: 'unreadMessages', first: [chat, ''], last: [chat, END] }
}

/** Marks a chat as read by the user of this device. The caller stores `chat`. */
export async function markRead(tx: WriteTransaction, chat: ChatRow): Promise<void> {
  const unread = await tx.scan('messages', unreadIn(chat.id))
  for (const message of unread) tx.put('messages', { ...message, isUnread: false })
  if (unread.length > 0 && chat.lastIncoming)
    Object.assign(chat, { readPosition: chat.lastIncoming, needsReadMark: true })
}

/** Applies another device's read mark. The caller stores `chat`. */
export async function applyReadElsewhere(
  tx: WriteTransaction,
  chat: ChatRow,
  upTo: Cursor,
): Promise<void> {
  for (const message of await tx.scan('messages', unreadIn(chat.id)))
    if (message.queuePosition && covers(upTo, message.queuePosition))
      tx.put('messages', { ...message, isUnread: false })
  if (!chat.readElsewhere || covers(upTo, chat.readElsewhere)) chat.readElsewhere = upTo
  if (chat.lastIncoming && covers(upTo, chat.lastIncoming.queuePosition))
    chat.readPosition = chat.lastIncoming
}

/** Changes the record of a chat's notifications on this device. */
export async function updateAlerts(
  tx: WriteTransaction,
  chat: string,
  patch: Partial<AlertState>,
): Promise<void> {
  tx.put('alerts', { ...(await tx.get('alerts', chat)), ...patch, chat })
}
