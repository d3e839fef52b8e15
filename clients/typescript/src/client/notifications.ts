/**
 * The notifications that an app should show. They follow from the unread messages, so a lost push
 * or a closed page never loses one. The methods of `Roost` document the behavior.
 */

import { NotSignedInError, ServerError } from '../core/errors.js'
import { isGroup } from '../core/ids.js'
import {
  type ChatRow,
  getMetadata,
  type ReadTransaction,
  type WriteTransaction,
} from '../core/store.js'
import type { ChatNotification, SyncResult } from '../core/types.js'
import { getReturningCursor, unreadIn, updateAlerts } from '../core/unread.js'
import type { ClientContext } from './context.js'
import { Views, withAddress } from './views.js'

/** Maximum number of messages per notification. */
const MESSAGES_MAX = 8
/** Maximum number of a chat's newest unread messages that are examined. */
const SCAN_MAX = 64
/**
 * Time without an event after which the backlog is assumed to have ended, which the protocol does
 * not mark. It is longer until something has arrived.
 */
const IDLE_MS = { first: 3_000, later: 700 }

export function getUnreadCount(context: ClientContext): Promise<number> {
  return context.store.read(async (tx) => countUnread(await alertingChats(tx)))
}

export function take(context: ClientContext, isComplete: boolean): Promise<SyncResult> {
  // One transaction ensures that only one tab alerts the user.
  return context.store.write(async (tx) => {
    const chats = await alertingChats(tx)
    const notifications: ChatNotification[] = []
    // A device without a queue would not learn that a message was read or deleted.
    const isDetached = (await getMetadata(tx, 'isRemoved')) || (await getReturningCursor(tx))
    for (const chat of isDetached ? [] : chats.sort((a, b) => b.timestampMs - a.timestampMs))
      notifications.push(...[(await takeNotification(tx, chat)) ?? []].flat())
    return { isComplete, badgeCount: countUnread(chats), notifications }
  })
}

export async function sync(context: ClientContext, timeoutMs: number): Promise<SyncResult> {
  const deadlineMs = performance.now() + timeoutMs
  let idleMs = IDLE_MS.first
  // A push suggests that the connection of an open tab has died.
  context.election.broadcast({ type: 'reconnect' })
  const unsubscribe = context.subscribe((event) => {
    if (event.type === 'changed' && event.messages.length > 0) idleMs = IDLE_MS.later
  })
  try {
    for (;;) {
      const { connection } = context
      if (connection.type === 'signedOut') throw new NotSignedInError()
      if (connection.type === 'ended')
        throw new ServerError(connection.code, 'the server has ended the session', 0)
      const remainingMs = deadlineMs - performance.now()
      if (remainingMs <= 0 || context.closed.aborted) return await take(context, false)
      const waitMs = connection.type === 'online' ? Math.min(idleMs, remainingMs) : remainingMs
      if (!(await context.nextEvent(waitMs).arrival) && waitMs < remainingMs)
        return await take(context, true)
    }
  } finally {
    unsubscribe()
  }
}

export function dismiss(context: ClientContext, chat: string): Promise<void> {
  return context.update(undefined, async (tx) => {
    await updateAlerts(tx, chat, { dismissedUpTo: (await tx.get('chats', chat))?.localIdMax })
  })
}

async function takeNotification(
  tx: WriteTransaction,
  row: ChatRow,
): Promise<ChatNotification | undefined> {
  const { id, addedBy, isMessageRequest = false } = row
  const { alertedUpTo = 0, dismissedUpTo = 0 } = (await tx.get('alerts', id)) ?? {}
  const unread = await tx.scan('messages', { ...unreadIn(id), reverse: true, limit: SCAN_MAX })
  const shown = unread.filter(
    ({ localId, isImported, content }) =>
      localId > dismissedUpTo && !isImported && 'text' in content,
  )
  const views = new Views(tx)
  const profile = await views.profile(id)
  const [newest] = shown
  if (!newest || profile.isBlocked) return undefined
  const lastLocalId = Math.max(...shown.map(({ localId }) => localId))
  const isNew = lastLocalId > alertedUpTo
  if (isNew) await updateAlerts(tx, id, { alertedUpTo: lastLocalId })
  const messages = (await views.toMessages(shown.slice(0, MESSAGES_MAX).reverse())).map(
    async (message) => ({
      authorName: (await views.profile(message.author)).displayName,
      message,
    }),
  )
  return {
    chat: id,
    // Anyone can give a group any name.
    title:
      isGroup(id) && isMessageRequest
        ? withAddress(addedBy ?? newest.author, profile.displayName)
        : profile.displayName,
    isGroup: isGroup(id),
    isMessageRequest,
    unread: row.derived?.unread ?? 0,
    isNew,
    messages: await Promise.all(messages),
  }
}

const alertingChats = (tx: ReadTransaction): Promise<ChatRow[]> =>
  tx.scan('chats', { index: 'alertingChats' })

const countUnread = (chats: ChatRow[]): number =>
  chats.reduce((sum, { derived }) => sum + (derived?.unread ?? 0), 0)
