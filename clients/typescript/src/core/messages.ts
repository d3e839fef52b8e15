/**
 * Stored messages: local ids, deletion, lookup by message ref, and revisions that arrive before
 * their message.
 */

import { Kind, Relation } from '../gen/roost/v1/messaging_pb.js'
import { isActive } from './history_state.js'
import { isGroup } from './ids.js'
import { inOrder } from './order.js'
import { forgetOriginals, rebase } from './revisions.js'
import type {
  ChatRow,
  MessageRow,
  OutboxRow,
  ReadTransaction,
  RelatesTo,
  Revision,
  Store,
  WriteTransaction,
} from './store.js'
import type { Cursor } from './types.js'

const PAGE_SIZE = 100

/** Returns the stored chat, or a new one that is not stored yet. */
export async function getOrCreateChat(tx: ReadTransaction, id: string): Promise<ChatRow> {
  return (await tx.get('chats', id)) ?? { id, timestampMs: 0 }
}

/**
 * Allocates a local id. The caller stores `chat`. Ids start from the time in microseconds, so that
 * a message in a URL or notification is not mistaken for another one after a sign-out.
 */
export function nextLocalId(chat: ChatRow, nowMs: number): number {
  chat.localIdMax = Math.max(nowMs * 1000, (chat.localIdMax ?? 0) + 1)
  return chat.localIdMax
}

/** Iterates over a chat's messages, newest first from `fromSortKey`, reading pages lazily. */
export async function* newestFirst(
  tx: ReadTransaction,
  chat: string,
  fromSortKey?: string,
): AsyncGenerator<MessageRow, void> {
  for (let last = fromSortKey; ;) {
    const range = { ...inOrder(chat, '', last), reverse: true, limit: PAGE_SIZE + 1 }
    const page = await tx.scan('messages', range)
    yield* page.slice(0, PAGE_SIZE)
    last = page[PAGE_SIZE]?.sortKey
    if (!last) return
  }
}

/**
 * Iterates over all messages, or those of one chat. Each page has a transaction of its own, because
 * writes are blocked while one runs.
 */
export async function* messagePages(
  store: Pick<Store, 'read'>,
  chat?: string,
): AsyncGenerator<MessageRow[], void> {
  for (let first = [chat ?? '', 0]; ;) {
    const range = { first, last: chat ? [chat, Infinity] : undefined, limit: 5 * PAGE_SIZE }
    const page = await store.read((tx) => tx.scan('messages', range))
    const last = page.at(-1)
    if (!last) return
    yield page
    first = [last.chat, last.localId + 1]
  }
}

/** Deletes a message on this device only. A queued message is withdrawn. */
export async function deleteMessage(
  tx: WriteTransaction,
  chatId: string,
  localId: number,
): Promise<void> {
  const message = await tx.get('messages', [chatId, localId])
  if (!message) return
  await forgetOriginals(tx, message)
  await withdraw(tx, message)
  tx.delete('messages', [chatId, localId])
  if (message.messageRef && message.content.type === 'deleted')
    tx.put('messageRefs', {
      chat: chatId,
      side: sideOf(chatId, message.isOwn),
      ...message.messageRef,
      missedRevisions: [{ relation: Relation.DELETION, by: message.author, text: '' }],
    })
  else if (message.messageRef)
    tx.delete('messageRefs', messageRefKey(chatId, message.isOwn, message.messageRef))
}

/** Returns the outbox row of a message that has no ref yet, if the server may have accepted it. */
export async function getUnansweredRow(
  tx: ReadTransaction,
  { chat, localId, messageRef }: MessageRow,
): Promise<OutboxRow | undefined> {
  const row = await tx.get('outbox', [chat, localId])
  return !messageRef && row?.sentAtMs ? row : undefined
}

/** Returns the fields of an outbox row that refers to a message without a ref. */
export function waitingFor(
  { author, localId, id }: MessageRow,
  relation: Relation,
): Required<Pick<OutboxRow, 'relatesTo' | 'waitsFor'>> {
  const messageRef = { incarnation: 0, seq: 0 }
  return { relatesTo: { relation, author, messageRef, id }, waitsFor: localId }
}

/** Makes sure that a message that has no ref yet does not stay with its recipients. */
async function withdraw(tx: WriteTransaction, message: MessageRow): Promise<void> {
  const row = await getUnansweredRow(tx, message)
  if (!row) return tx.delete('outbox', [message.chat, message.localId])
  // Only the response to a retry, which will have no content, tells what to delete.
  if (message.content.type === 'deleted') return
  const chat = await getOrCreateChat(tx, message.chat)
  const localId = nextLocalId(chat, message.timestampMs)
  const empty = { kind: Kind.TEXT, body: new Uint8Array() }
  const key = { to: chat.id, localId, id: `${message.id}-withdrawn` }
  tx.put('chats', chat)
  tx.put('outbox', { ...row, ...empty, isAwaited: true })
  tx.put('outbox', { ...key, ...empty, ...waitingFor(message, Relation.DELETION) })
}

/** Indexes a stored message by its ref and applies any revisions that were waiting for it. */
export async function indexMessageRef(
  tx: WriteTransaction,
  { chat, localId, isOwn }: MessageRow,
  messageRef: Cursor,
): Promise<void> {
  const indexRow = await tx.get('messageRefs', messageRefKey(chat, isOwn, messageRef))
  tx.put('messageRefs', { chat, side: sideOf(chat, isOwn), ...messageRef, localId })
  for (const revision of indexRow?.pendingRevisions ?? []) await rebase(tx, chat, localId, revision)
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
  if (indexRow?.localId !== undefined) return rebase(tx, chat, indexRow.localId, revision)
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
): Promise<MessageRow | undefined> {
  const isOwn = relatesTo.author === me
  const indexRow = await tx.get(
    'messageRefs',
    messageRefKey(chat, isOwn, await resolveIncarnation(tx, chat, isOwn, relatesTo.messageRef)),
  )
  return indexRow?.localId === undefined ? undefined : tx.get('messages', [chat, indexRow.localId])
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
  if (last && last.localId === undefined) {
    const rows = await tx.scan('messageRefs', { ...range, limit: PAGE_SIZE })
    last = rows.find(({ localId }) => localId !== undefined)
  }
  return { ...messageRef, incarnation: last?.incarnation ?? 0 }
}

/** See `MessageRefRow.side`. */
export function sideOf(chat: string, isOwn: boolean): 0 | 1 {
  return isOwn && !isGroup(chat) ? 1 : 0
}
