/**
 * Stored messages: sort keys, deletion, lookup by message ref, and revisions that arrive before
 * their message.
 */

import { Kind, Relation } from '../gen/roost/v1/messaging_pb.js'
import { isActive } from './history_state.js'
import { forgetOriginals, rebase } from './revisions.js'
import type { Cursor } from './session.js'
import {
  type Chat,
  isGroup,
  type Message,
  type OutboxRow,
  type ReadTransaction,
  type RelatesTo,
  type Revision,
  type WriteTransaction,
} from './store.js'

const PAGE_SIZE = 100

/** Returns the stored chat, or a new one that is not stored yet. */
export async function getOrCreateChat(
  tx: ReadTransaction,
  id: string,
  nowMs: number,
): Promise<Chat> {
  return (await tx.get('chats', id)) ?? { id, timestampMs: nowMs, unread: 0 }
}

/**
 * Returns the sort key for a chat's next message. Keys are timestamps in microseconds, which leaves
 * room for several tabs to write in the same millisecond.
 */
export function nextSortKey(chat: Chat, nowMs: number): number {
  // Stay above every key that the chat still refers to, even if its message has been deleted.
  const usedKeys = [
    chat.lastSortKey,
    chat.lastIncoming?.sortKey,
    chat.handledUpTo,
    chat.lastRevisionKey,
    chat.recreatedAt,
    ...(chat.removals ?? []).map(({ sortKey }) => sortKey),
  ]
  return Math.max(nowMs * 1000, ...usedKeys.map((sortKey) => (sortKey ?? 0) + 1))
}

/** Iterates over a chat's messages, newest first from `fromSortKey`, reading pages lazily. */
export async function* newestFirst(
  tx: ReadTransaction,
  chat: string,
  fromSortKey = Infinity,
): AsyncGenerator<Message, void> {
  for (let last = fromSortKey; ;) {
    const page = await tx.scan('messages', {
      first: [chat],
      last: [chat, last],
      reverse: true,
      limit: PAGE_SIZE,
    })
    yield* page
    const oldest = page[PAGE_SIZE - 1]
    if (!oldest) return
    last = oldest.sortKey - 1
  }
}

/** Deletes a message on this device only. A queued message is withdrawn. */
export async function deleteMessage(
  tx: WriteTransaction,
  chatId: string,
  sortKey: number,
): Promise<void> {
  const message = await tx.get('messages', [chatId, sortKey])
  if (!message) return
  await forgetOriginals(tx, message)
  await withdraw(tx, message)
  tx.delete('messages', [chatId, sortKey])
  if (message.messageRef && message.content.type === 'deleted')
    tx.put('messageRefs', {
      chat: chatId,
      side: sideOf(chatId, message.isOwn),
      ...message.messageRef,
      missedRevisions: [{ relation: Relation.DELETION, by: message.author, text: '' }],
    })
  else if (message.messageRef)
    tx.delete('messageRefs', messageRefKey(chatId, message.isOwn, message.messageRef))
  const chat = await tx.get('chats', chatId)
  if (chat?.lastSortKey !== sortKey) return
  const { value: last } = await newestFirst(tx, chatId).next()
  tx.put('chats', { ...chat, lastSortKey: last?.sortKey })
}

/** Returns the outbox row of a message that has no ref yet, if the server may have accepted it. */
export async function getUnansweredRow(
  tx: ReadTransaction,
  { chat, sortKey, messageRef }: Message,
): Promise<OutboxRow | undefined> {
  const row = await tx.get('outbox', [chat, sortKey])
  return !messageRef && row?.sentAtMs ? row : undefined
}

/** Returns the fields of an outbox row that refers to a message without a ref. */
export function waitingFor(
  { author, sortKey }: Message,
  relation: Relation,
): Required<Pick<OutboxRow, 'relatesTo' | 'waitsFor'>> {
  const messageRef = { incarnation: 0, seq: 0 }
  return { relatesTo: { relation, author, messageRef }, waitsFor: sortKey }
}

/** Makes sure that a message that has no ref yet does not stay with its recipients. */
async function withdraw(tx: WriteTransaction, message: Message): Promise<void> {
  const row = await getUnansweredRow(tx, message)
  if (!row) return tx.delete('outbox', [message.chat, message.sortKey])
  // Only the response to a retry, which will have no content, tells what to delete.
  if (message.content.type === 'deleted') return
  const chat = await getOrCreateChat(tx, message.chat, message.timestampMs)
  const sortKey = nextSortKey(chat, message.timestampMs)
  const empty = { kind: Kind.TEXT, body: new Uint8Array() }
  const key = { to: chat.id, sortKey, id: `${message.id}-withdrawn` }
  tx.put('chats', { ...chat, lastRevisionKey: sortKey })
  tx.put('outbox', { ...row, ...empty, isAwaited: true })
  tx.put('outbox', { ...key, ...empty, ...waitingFor(message, Relation.DELETION) })
}

/** Indexes a stored message by its ref and applies any revisions that were waiting for it. */
export async function indexMessageRef(
  tx: WriteTransaction,
  { chat, sortKey, isOwn }: Message,
  messageRef: Cursor,
): Promise<void> {
  const indexRow = await tx.get('messageRefs', messageRefKey(chat, isOwn, messageRef))
  tx.put('messageRefs', { chat, side: sideOf(chat, isOwn), ...messageRef, sortKey })
  for (const revision of indexRow?.pendingRevisions ?? []) await rebase(tx, chat, sortKey, revision)
}

/** Handles an incoming reaction, edit or deletion. */
export async function handleRevision(
  tx: WriteTransaction,
  chat: string,
  me: string,
  relatesTo: RelatesTo,
  revision: Revision,
): Promise<void> {
  const isOwn = relatesTo.author === me
  const messageRef = await resolveIncarnation(tx, chat, isOwn, relatesTo.messageRef)
  const indexRow = await tx.get('messageRefs', messageRefKey(chat, isOwn, messageRef))
  if (indexRow?.sortKey !== undefined) return rebase(tx, chat, indexRow.sortKey, revision)
  // A reaction to an outgoing message can arrive before that message's send response.
  const [outboxRow] = await tx.scan('outbox', { first: [chat], last: [chat, Infinity], limit: 1 })
  const isPending = isOwn && outboxRow !== undefined
  // The message may also arrive in an archive. Deletions are always kept, so that an old archive
  // file does not bring a deleted message back.
  const mayBeImported =
    revision.relation === Relation.DELETION || (await tx.scan('historyTransfers')).some(isActive)
  if (!isPending && !mayBeImported) return
  const withRevision = (revisions: Revision[] = []): Revision[] => [
    ...revisions.filter(
      ({ by, relation }) =>
        by !== revision.by ||
        (relation !== revision.relation && revision.relation !== Relation.DELETION),
    ),
    revision,
  ]
  const row = indexRow ?? { chat, side: sideOf(chat, isOwn), ...messageRef }
  if (isPending) row.pendingRevisions = withRevision(row.pendingRevisions)
  if (mayBeImported) row.missedRevisions = withRevision(row.missedRevisions)
  tx.put('messageRefs', row)
}

/** Returns the message that a reference points to. */
export async function findReferenced(
  tx: ReadTransaction,
  chat: string,
  me: string,
  relatesTo: Omit<RelatesTo, 'relation'>,
): Promise<Message | undefined> {
  const isOwn = relatesTo.author === me
  const indexRow = await tx.get(
    'messageRefs',
    messageRefKey(chat, isOwn, await resolveIncarnation(tx, chat, isOwn, relatesTo.messageRef)),
  )
  return indexRow?.sortKey === undefined ? undefined : tx.get('messages', [chat, indexRow.sortKey])
}

/** Returns the primary key of a `messageRefs` row. */
export function messageRefKey(
  chat: string,
  isOwn: boolean,
  { incarnation, seq }: Cursor,
): (string | number)[] {
  return [chat, sideOf(chat, isOwn), incarnation, seq]
}

/** Replaces incarnation 0, which in a reference means "current", with the latest known one. */
async function resolveIncarnation(
  tx: ReadTransaction,
  chat: string,
  isOwn: boolean,
  messageRef: Cursor,
): Promise<Cursor> {
  if (messageRef.incarnation !== 0) return messageRef
  const side = sideOf(chat, isOwn)
  const range = { first: [chat, side], last: [chat, side, Infinity], reverse: true }
  let [last] = await tx.scan('messageRefs', { ...range, limit: 1 })
  // A row without a message holds a revision, whose sender can name any incarnation.
  if (last && last.sortKey === undefined) {
    const rows = await tx.scan('messageRefs', { ...range, limit: PAGE_SIZE })
    last = rows.find(({ sortKey }) => sortKey !== undefined)
  }
  return { ...messageRef, incarnation: last?.incarnation ?? 0 }
}

/** See `MessageRefRow.side`. */
export function sideOf(chat: string, isOwn: boolean): 0 | 1 {
  return isOwn && !isGroup(chat) ? 1 : 0
}
