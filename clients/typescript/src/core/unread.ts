/**
 * Unread messages. A user's devices agree on them because they share one queue, and tell each other
 * the position in it up to which a chat has been read.
 */

import { END } from './order.js'
import { covers } from './session.js'
import {
  type AlertState,
  type ChatRow,
  getMetadata,
  type KeyRange,
  type ReadTransaction,
  type WriteTransaction,
} from './store.js'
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
  await clearUnread(tx, chat.id, upTo)
  if (!chat.readElsewhere || covers(upTo, chat.readElsewhere)) chat.readElsewhere = upTo
  if (chat.lastIncoming && covers(upTo, chat.lastIncoming.queuePosition))
    chat.readPosition = chat.lastIncoming
}

/** Returns the former cursor of a device that has signed in again, until its first session. */
export async function getReturningCursor(tx: ReadTransaction): Promise<Cursor | undefined> {
  return (await getMetadata(tx, 'firstSessionMs')) ? undefined : getMetadata(tx, 'previousCursor')
}

/**
 * Handles a session that starts after `cursor`. If other devices have consumed entries while this
 * one was removed, its unread messages may have been read or deleted since. They then stop being
 * unread here, without a read mark.
 */
export async function forgetUnreadIfMissed(tx: WriteTransaction, cursor: Cursor): Promise<void> {
  const previous = await getReturningCursor(tx)
  if (!previous || covers(previous, cursor)) return
  for (const { id } of await tx.scan('chats')) await clearUnread(tx, id, previous)
}

async function clearUnread(tx: WriteTransaction, chat: string, upTo: Cursor): Promise<void> {
  for (const message of await tx.scan('messages', unreadIn(chat)))
    if (message.queuePosition && covers(upTo, message.queuePosition))
      tx.put('messages', { ...message, isUnread: false })
}

/** Changes the record of a chat's notifications on this device. */
export async function updateAlerts(
  tx: WriteTransaction,
  chat: string,
  patch: Partial<AlertState>,
): Promise<void> {
  tx.put('alerts', { ...(await tx.get('alerts', chat)), ...patch, chat })
}
