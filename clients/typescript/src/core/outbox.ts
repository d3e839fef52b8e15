/** The outbox. A message is stored before it is sent, and its id never changes. */

import { Code, Relation, type SendResponse, Status } from '../gen/roost/v1/messaging_pb.js'
import { encodeBody, validateContent } from './body.js'
import { acceptChat, hasCleared, scheduleClearing } from './chat_state.js'
import { InvalidContentError, isEmoji } from './content.js'
import {
  deleteMessage,
  findReferenced,
  getOrCreateChat,
  getUnansweredRow,
  indexMessageRef,
  nextSortKey,
  waitingFor,
} from './messages.js'
import { advanceStatus, enqueueStatusQuery, resolveStatus } from './receipts.js'
import { rebase, revise, toRevision } from './revisions.js'
import { type Cursor, fromWire, type OutgoingMessage } from './session.js'
import type { FileInfo } from './store.js'
import {
  type Account,
  type Content,
  getMetadata,
  isGroup,
  type Message,
  type OutboxRow,
  type RelatesTo,
  SYSTEM_CHAT,
  type WriteTransaction,
} from './store.js'
import { stopTransfer } from './transfer_state.js'

/** An outgoing message, reaction, edit or deletion. An empty `emoji` removes the reaction. */
export type Draft =
  | (Extract<Content, { type: 'text' | 'custom' }> & { replyTo?: Message })
  | { type: 'reaction'; emoji: string; target: Message }
  | { type: 'edit'; text: string; target: Message }
  | { type: 'deletion'; target: Message }

/** Thrown when a reply or reaction refers to a message that the server has not accepted yet. */
export class NotSentYetError extends Error {
  override name = 'NotSentYetError'
  constructor() {
    super('the referenced message has not been sent yet')
  }
}

/** Thrown when sending from a device that was removed from its account. Sign in again first. */
export class DeviceRemovedError extends Error {
  override name = 'DeviceRemovedError'
  constructor() {
    super('this device was removed from its account')
  }
}

/**
 * A file to send. The content is a byte array because WebKit cannot store a `Blob` in private mode.
 */
export interface FileDraft extends Pick<FileInfo, 'durationMs' | 'waveform'> {
  type: 'file'
  bytes: Uint8Array
  /** MIME type, such as `image/jpeg`. */
  mimeType: string
  name: string
  /** A small JPEG that recipients see before the download. */
  thumbnail?: Uint8Array
  /** Image dimensions in pixels. */
  width?: number
  height?: number
  /** The caption. */
  text?: string
  replyTo?: Message
}

const RELATIONS = { reaction: Relation.REACTION, edit: Relation.EDIT, deletion: Relation.DELETION }

/**
 * Stores a draft for sending. A file message enters the outbox after its upload. `id` must be
 * unique.
 */
export async function enqueueMessage(
  tx: WriteTransaction,
  account: Account,
  to: string,
  draft: Draft | FileDraft,
  id: string,
  nowMs: number,
): Promise<void> {
  if (to === SYSTEM_CHAT) throw new Error('SYSTEM_CHAT is read-only')
  if (await getMetadata(tx, 'isRemoved')) throw new DeviceRemovedError()
  const chat = await getOrCreateChat(tx, to, nowMs)
  const sortKey = nextSortKey(chat, nowMs)
  if ('target' in draft) {
    tx.put('chats', { ...chat, lastRevisionKey: sortKey })
    return enqueueRevision(tx, account, { sortKey, id, to }, draft)
  }
  const relatesTo = draft.replyTo && referenceTo(Relation.REPLY, draft.replyTo)
  const content = validateContent(draftToContent(account, draft))
  const message: Message = {
    chat: to,
    sortKey,
    id,
    author: account.user,
    isOwn: true,
    timestampMs: nowMs,
    content,
    status: { type: 'queued' },
  }
  if (draft.replyTo)
    message.reply = { author: draft.replyTo.author, sortKey: draft.replyTo.sortKey }
  await acceptChat(tx, chat, nowMs)
  tx.put('messages', message)
  tx.put('chats', {
    ...chat,
    lastSortKey: sortKey,
    timestampMs: nowMs,
    unread: 0,
    isMessageRequest: false,
    hasSentMessage: true,
  })
  if (draft.type !== 'file')
    return tx.put('outbox', { sortKey, id, to, relatesTo, ...encodeBody(content) })
  tx.put('files', { chat: to, sortKey, bytes: draft.bytes })
  tx.put('transfers', { chat: to, sortKey, type: 'upload', owner: account.user, relatesTo })
}

/**
 * Replaces a rejected, expired or unknown-status message with a new one. The replacement is atomic,
 * so calling this twice does not send the message twice.
 */
export async function enqueueResend(
  tx: WriteTransaction,
  account: Account,
  chat: string,
  sortKey: number,
  id: string,
  nowMs: number,
): Promise<void> {
  const { content, status, reply } = (await tx.get('messages', [chat, sortKey])) ?? {}
  if (status?.type !== 'rejected' && status?.type !== 'expired' && status?.type !== 'unknown')
    return
  const file = await tx.get('files', [chat, sortKey])
  const replyTo =
    reply?.sortKey === undefined ? undefined : await tx.get('messages', [chat, reply.sortKey])
  if (content?.type === 'text' || content?.type === 'custom')
    await enqueueMessage(tx, account, chat, { ...content, replyTo }, id, nowMs)
  else if (content?.type === 'file' && file)
    await enqueueMessage(
      tx,
      account,
      chat,
      { ...content.file, ...content, bytes: file.bytes, replyTo },
      id,
      nowMs,
    )
  else return
  await deleteMessage(tx, chat, sortKey)
}

/**
 * Stores the send times of messages. Returns the messages as the user has edited them in the
 * meantime, without the deleted ones.
 */
export async function storeSendTimes(
  tx: WriteTransaction,
  messages: OutgoingMessage[],
): Promise<OutgoingMessage[]> {
  const remaining: OutgoingMessage[] = []
  for (const message of messages) {
    const row = await tx.get('outbox', [message.to, message.sortKey])
    if (row?.id !== message.id) continue
    tx.put('outbox', { ...row, sentAtMs: message.sentAtMs })
    remaining.push({ ...message, kind: row.kind, body: row.body })
  }
  return remaining
}

/**
 * Stores the server's final response to a message or status query. `acceptedAtMs` is server time.
 * Returns whether later rows may have been waiting for the message's ref.
 */
export async function applySendResponse(
  tx: WriteTransaction,
  { to, sortKey, id }: Pick<OutgoingMessage, 'to' | 'sortKey' | 'id'>,
  response: SendResponse,
  acceptedAtMs: number,
): Promise<boolean> {
  const row = await tx.get('outbox', [to, sortKey])
  if (row?.id !== id) return false
  tx.delete('outbox', [to, sortKey])
  const isRejected = response.status === Status.REJECTED
  const messageRef = response.messageRef ? fromWire(response.messageRef) : row.statusOf
  const hadWaiting = await releaseWaiting(tx, row, isRejected ? undefined : messageRef)
  if (isRejected) await handleRejection(tx, row, response.error?.code ?? Code.INTERNAL)
  else await handleAcceptance(tx, row, messageRef, response, acceptedAtMs)
  return hadWaiting || row.isResend === true
}

async function handleAcceptance(
  tx: WriteTransaction,
  row: OutboxRow,
  messageRef: Cursor | undefined,
  response: SendResponse,
  acceptedAtMs: number,
): Promise<void> {
  const { to, sortKey, id } = row
  await settleRevision(tx, row, messageRef?.seq)
  const lastRemoval =
    messageRef && isGroup(to) ? { ...messageRef, seq: Number(response.lastRemovalSeq) } : undefined
  if (!row.statusOf)
    tx.put('accepted', {
      acceptedAtMs,
      to,
      sortKey,
      id,
      sentAtMs: row.sentAtMs,
      relatesTo: row.relatesTo,
      lastRemoval,
    })
  const message = await tx.get('messages', [to, sortKey])
  if (!message || !messageRef) return
  const status = await resolveStatus(tx, message, messageRef, response.status)
  const sentAtMs = message.sentAtMs ?? row.sentAtMs
  const accepted = { ...message, messageRef, status, sentAtMs, isStatusUnknown: undefined }
  tx.put('messages', accepted)
  const chat = await getOrCreateChat(tx, to, acceptedAtMs)
  if (hasCleared(chat, accepted)) await scheduleClearing(tx, chat)
  tx.put('chats', { ...chat, lastSentMs: Math.max(chat.lastSentMs ?? 0, sentAtMs ?? 0) })
  await indexMessageRef(tx, message, messageRef)
}

/**
 * Rejects the edits that exceed the server's limit. Otherwise, a retry of the edited message would
 * carry the edit's text, and would be rejected too.
 */
export async function rejectOversizedEdits(tx: WriteTransaction, bytesMax: number): Promise<void> {
  for (const { to, sortKey, original, body } of await tx.scan('outbox')) {
    if (!original || body.length <= bytesMax) continue
    // Undoing a revision changes the later rows.
    const row = await tx.get('outbox', [to, sortKey])
    tx.delete('outbox', [to, sortKey])
    if (row) await handleRejection(tx, row, Code.TOO_LARGE)
    const targetRow = await tx.get('outbox', [to, original.sortKey])
    const target = await tx.get('messages', [to, original.sortKey])
    if (targetRow && target && !targetRow.statusOf)
      tx.put('outbox', { ...targetRow, ...encodeBody(target.content) })
  }
}

/**
 * Abandons the messages that a removed device sent without getting a response. The server
 * deduplicates per device, so resending them from a new device could create duplicates. The new
 * device may receive copies of everything that the removed one sent, so this also adds dedup
 * entries to recognize those copies.
 */
export async function abandonInFlight(
  tx: WriteTransaction,
  { user: author, device }: Account,
): Promise<void> {
  const [acceptedMessages, outboxRows] = [await tx.scan('accepted'), await tx.scan('outbox')]
  for (const { to: chat, sortKey, id, sentAtMs } of [...acceptedMessages, ...outboxRows]) {
    if (sentAtMs) tx.put('dedup', { sentAtMs, chat, author, device, id, sortKey })
  }
  for (const { acceptedAtMs, to, sortKey } of acceptedMessages)
    tx.delete('accepted', [acceptedAtMs, to, sortKey])
  for (const sent of outboxRows.filter(({ sentAtMs }) => sentAtMs)) {
    // Undoing a revision changes the later rows.
    const row = (await tx.get('outbox', [sent.to, sent.sortKey])) ?? sent
    tx.delete('outbox', [row.to, row.sortKey])
    await releaseWaiting(tx, row, undefined)
    const message = await tx.get('messages', [row.to, row.sortKey])
    if (message?.status?.type === 'queued')
      tx.put('messages', { ...message, status: { type: 'unknown' } })
    else await handleRejection(tx, row, Code.ID_TOO_OLD)
  }
}

/**
 * Passes a message's ref to the rows that wait for it. Without a ref, they are rejected. Returns
 * whether there were any.
 */
async function releaseWaiting(
  tx: WriteTransaction,
  { to, sortKey, isAwaited }: OutboxRow,
  messageRef: Cursor | undefined,
): Promise<boolean> {
  if (!isAwaited) return false
  const rows = await tx.scan('outbox', { first: [to], last: [to, Infinity] })
  for (const key of rows.filter(({ waitsFor }) => waitsFor === sortKey)) {
    // Undoing a revision changes the later rows.
    const { waitsFor: _, ...row } = (await tx.get('outbox', [to, key.sortKey])) ?? key
    if (messageRef && row.relatesTo) {
      tx.put('outbox', { ...row, relatesTo: { ...row.relatesTo, messageRef } })
    } else {
      tx.delete('outbox', [to, row.sortKey])
      await handleRejection(tx, row, Code.NOT_FOUND)
    }
  }
  return true
}

/**
 * Queues a reaction, edit or deletion and applies it optimistically. A message that the server
 * cannot have is simply changed or removed.
 */
async function enqueueRevision(
  tx: WriteTransaction,
  { user }: Account,
  key: Pick<OutboxRow, 'sortKey' | 'id' | 'to'>,
  draft: Extract<Draft, { target: Message }>,
): Promise<void> {
  const { target } = draft
  const text = draft.type === 'reaction' ? draft.emoji : draft.type === 'edit' ? draft.text : ''
  if (draft.type === 'reaction' && !isEmoji(text))
    throw new InvalidContentError('a reaction must be an emoji')
  const original = await tx.get('messages', [key.to, target.sortKey])
  const ownerSinceMs = draft.type === 'reaction' ? 0 : await getMetadata(tx, 'ownerSinceMs')
  if (original?.isOwn && (original.sentAtMs ?? Infinity) < (ownerSinceMs ?? 0))
    throw new InvalidContentError('the message is older than this registration')
  const revision = { relation: RELATIONS[draft.type], by: user, text }
  const revised = original && revise(original, revision, user)
  const apply = async (): Promise<void> => {
    // The file of a deleted message is kept, because the server may reject the deletion.
    if (revised?.content.type === 'deleted') await stopTransfer(tx, key.to, target.sortKey)
    if (revised) tx.put('messages', revised)
  }
  const row = { ...key, original, ...encodeBody({ type: 'text', text }) }
  const status = original?.messageRef ? undefined : original?.status?.type
  if (!revised || draft.type === 'reaction' || (status !== 'queued' && status !== 'rejected')) {
    tx.put('outbox', { ...row, relatesTo: referenceTo(revision.relation, original ?? target) })
    return apply()
  }
  const isAwaited = (await getUnansweredRow(tx, revised)) !== undefined
  if (!isAwaited && draft.type === 'deletion') return deleteMessage(tx, key.to, target.sortKey)
  await apply()
  if (isAwaited) tx.put('outbox', { ...row, ...waitingFor(revised, revision.relation) })
  else tx.put('messages', { ...revised, isEdited: undefined })
  const targetRow = await tx.get('outbox', [key.to, target.sortKey])
  if (targetRow) tx.put('outbox', { ...targetRow, ...encodeBody(revised.content), isAwaited })
}

/**
 * Handles the answer to a row that has been deleted from the outbox, if it is a revision. `seq` is
 * the position that the server has given it, or undefined if the server has rejected it.
 */
async function settleRevision(
  tx: WriteTransaction,
  row: OutboxRow,
  seq: number | undefined,
): Promise<void> {
  const { to, relatesTo, original, statusOf } = row
  if (!relatesTo || relatesTo.relation === Relation.REPLY || statusOf) return
  const me = (await getMetadata(tx, 'account'))?.user ?? ''
  const target = original ?? (await findReferenced(tx, to, me, relatesTo))
  const revision = seq === undefined ? undefined : toRevision(row, me, seq)
  if (target) await rebase(tx, to, target.sortKey, revision, row)
}

/** Handles a rejection. A message keeps its status if only a status query was rejected. */
async function handleRejection(tx: WriteTransaction, row: OutboxRow, code: Code): Promise<void> {
  await settleRevision(tx, row, undefined)
  const message = await tx.get('messages', [row.to, row.sortKey])
  if (!message || row.statusOf) return
  if (!row.isResend) return tx.put('messages', { ...message, status: { type: 'rejected', code } })
  // The message was resent after a restore. If its id was rejected as too old, the restored cluster
  // may still have the message, so query its status. Any other rejection means that the message is
  // lost.
  return code === Code.ID_TOO_OLD
    ? enqueueStatusQuery(tx, message)
    : advanceStatus(tx, message, 'expired')
}

function draftToContent(
  { user }: Account,
  draft: Exclude<Draft, { target: Message }> | FileDraft,
): Content {
  if (draft.type === 'text') return { type: 'text', text: draft.text }
  if (draft.type === 'custom') {
    const { customType, payload, text } = draft
    return { type: 'custom', customType, payload, text }
  }
  const { bytes, mimeType, name, thumbnail, width, height, durationMs, waveform, text = '' } = draft
  return {
    type: 'file',
    text,
    file: {
      owner: user,
      id: '',
      name,
      mimeType,
      sizeBytes: bytes.length,
      thumbnail,
      width,
      height,
      durationMs,
      waveform,
      isDownloaded: true,
    },
  }
}

function referenceTo(relation: Relation, { author, messageRef }: Message): RelatesTo {
  if (!messageRef) throw new NotSentYetError()
  return { relation, author, messageRef }
}
