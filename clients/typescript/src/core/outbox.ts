/** The outbox. A message is stored before it is sent, and its id never changes. */

import { create } from '@bufbuild/protobuf'
import {
  Code,
  Relation,
  type SendResponse,
  SendResponseSchema,
  Status,
} from '../gen/roost/v1/messaging_pb.js'
import { encodeBody, validateContent } from './body.js'
import { acceptChat, hasCleared, scheduleClearing } from './chat_state.js'
import { isEmoji } from './content.js'
import { DeviceRemovedError, InvalidError, NotSentYetError } from './errors.js'
import { addFailure } from './failures.js'
import { fetchIfNew } from './fetches.js'
import { recordLastRemoval } from './groups.js'
import { ENCRYPTED_GROUP_PREFIX, isAddress, isGroup } from './ids.js'
import { judgeFile } from './image_headers.js'
import {
  deleteMessage,
  findReferenced,
  getOrCreateChat,
  getUnansweredRow,
  indexMessageRef,
  nextLocalId,
  waitingFor,
} from './messages.js'
import { toOrder } from './order.js'
import { advanceStatus, enqueueStatusQuery, resolveStatus } from './receipts.js'
import { rebase, revise, toRevision } from './revisions.js'
import { fromWire, type OutgoingMessage, type Sealed } from './session.js'
import {
  type Credentials,
  getMetadata,
  type MessageRow,
  type OutboxRow,
  type RelatesTo,
  type WriteTransaction,
} from './store.js'
import { stopTransfer } from './transfer_state.js'
import type { Attachment, Content, Cursor, Draft, MessageKey } from './types.js'
import { markRead } from './unread.js'

/**
 * A file to send. Its content is a byte array, because WebKit cannot store a `Blob` in private
 * mode.
 */
export interface FileDraft extends Omit<Attachment, 'content'> {
  type: 'file'
  bytes: Uint8Array
  mimeType: string
  replyTo?: MessageKey
}

/** A draft whose file, if it has one, has been read. */
export type LoadedDraft = Exclude<Draft, { type: 'file' }> | FileDraft

const RELATIONS = { reaction: Relation.REACTION, edit: Relation.EDIT, deletion: Relation.DELETION }

/**
 * Stores a draft for sending. A file message enters the outbox after its upload. `id` must be
 * unique. Returns the new message, or the target of a reaction, edit or deletion.
 */
export async function enqueueMessage(
  tx: WriteTransaction,
  account: Credentials,
  to: string,
  draft: LoadedDraft,
  id: string,
  nowMs: number,
): Promise<MessageRow> {
  if (await getMetadata(tx, 'isRemoved')) throw new DeviceRemovedError()
  if (!isAddress(to)) throw new InvalidError('the chat is not the id of a user or group')
  if (to.startsWith(ENCRYPTED_GROUP_PREFIX) && !account.isEncrypted)
    throw new InvalidError('only an encrypted account can write to this group')
  const chat = await getOrCreateChat(tx, to)
  const localId = nextLocalId(chat, nowMs)
  if ('target' in draft) {
    tx.put('chats', chat)
    return enqueueRevision(tx, account, { localId, id, to }, draft)
  }
  const quoted = draft.replyTo && (await getReferenced(tx, to, draft.replyTo))
  const relatesTo = quoted && referenceTo(Relation.REPLY, quoted)
  const content = draftToContent(draft)
  const message: MessageRow = {
    chat: to,
    localId,
    id,
    author: account.user,
    isOwn: true,
    timestampMs: nowMs,
    content,
    status: { type: 'queued' },
  }
  if (quoted) message.reply = { author: quoted.author, localId: quoted.localId }
  await markRead(tx, chat)
  await acceptChat(tx, chat, nowMs)
  // A crash must not leave the text both in the outbox and in the input field.
  if (chat.draft?.trim() === (draft.text ?? '').trim()) chat.draft = undefined
  tx.put('messages', message)
  tx.put('chats', { ...chat, timestampMs: nowMs, hasSentMessage: true })
  await fetchIfNew(tx, to)
  if (draft.type === 'file') {
    tx.put('files', { chat: to, localId, bytes: draft.bytes })
    tx.put('transfers', { chat: to, localId, type: 'upload', owner: account.user, relatesTo })
  } else tx.put('outbox', { localId, id, to, relatesTo, ...encodeBody(content) })
  return message
}

/**
 * Replaces a rejected, expired or unknown-status message with a new one. The replacement is atomic,
 * so calling this twice does not send the message twice.
 */
export async function enqueueResend(
  tx: WriteTransaction,
  account: Credentials,
  chat: string,
  localId: number,
  id: string,
  nowMs: number,
): Promise<void> {
  const { content, status, reply } = (await tx.get('messages', [chat, localId])) ?? {}
  if (status?.type !== 'rejected' && status?.type !== 'expired' && status?.type !== 'unknown')
    return
  const file = await tx.get('files', [chat, localId])
  const replyTo =
    reply?.localId === undefined ? undefined : await tx.get('messages', [chat, reply.localId])
  const draft =
    content?.type === 'text' || content?.type === 'custom'
      ? content
      : content?.type === 'file' && file && { ...content.file, ...content, bytes: file.bytes }
  if (!draft) throw new InvalidError("the message's content is not on this device")
  await enqueueMessage(tx, account, chat, { ...draft, replyTo }, id, nowMs)
  await deleteMessage(tx, chat, localId)
}

/** Encrypts one attempt of a row, and stores what the row must remember of it. */
export type Sealer = (
  row: OutboxRow,
  isFirst: boolean,
) => Promise<Sealed | 'waiting' | 'paused' | 'rejected'>

/**
 * Stores the send times of one chat's messages, and encrypts them. Returns them as the user has
 * edited them in the meantime, without the deleted ones. `isWaiting` is set if the rest must wait
 * for the chat's keys or for the user.
 */
export async function prepareMessages(
  tx: WriteTransaction,
  messages: OutgoingMessage[],
  nowMs: number,
  seal?: Sealer,
): Promise<{ ready: OutgoingMessage[]; isWaiting: boolean }> {
  const ready: OutgoingMessage[] = []
  let isPaused = false
  for (const message of messages) {
    // The user can delete a message without accepting a new device.
    if (isPaused && message.needsSealing) continue
    const stored = dropIfStale(tx, await tx.get('outbox', [message.to, message.localId]), nowMs)
    if (stored?.id !== message.id) continue
    const row = { ...stored, sentAtMs: message.sentAtMs }
    const sealed = message.needsSealing ? await seal?.(row, !stored.sentAtMs) : undefined
    if (sealed === 'waiting') return { ready, isWaiting: true }
    if (sealed === 'paused') {
      isPaused = true
      continue
    }
    if (sealed === 'rejected') {
      const rejection = { status: Status.REJECTED, error: { code: Code.FORBIDDEN } }
      await applySendResponse(tx, row, create(SendResponseSchema, rejection), 0)
      continue
    }
    tx.put('outbox', row)
    ready.push({ ...message, kind: row.kind, body: row.body, isUrgent: row.isUrgent, sealed })
  }
  return { ready, isWaiting: isPaused }
}

/** Enforces `OutboxRow.staleAtMs`, and returns the row if it remains. */
export function dropIfStale(
  tx: WriteTransaction,
  row: OutboxRow | undefined,
  nowMs: number,
): OutboxRow | undefined {
  if (!row?.staleAtMs || nowMs < row.staleAtMs) return row
  const { isUrgent: _, staleAtMs: __, ...rest } = row
  if (row.ttlMs) tx.delete('outbox', [row.to, row.localId])
  else tx.put('outbox', rest)
  return row.ttlMs ? undefined : rest
}

/**
 * Stores the server's final response to a message or status query. `acceptedAtMs` is server time.
 * Returns whether later rows may have been waiting for the message's ref.
 */
export async function applySendResponse(
  tx: WriteTransaction,
  { to, localId, id }: Pick<OutgoingMessage, 'to' | 'localId' | 'id'>,
  response: SendResponse,
  acceptedAtMs: number,
): Promise<boolean> {
  const row = await tx.get('outbox', [to, localId])
  if (row?.id !== id) return false
  tx.delete('outbox', [to, localId])
  const isRejected = response.status === Status.REJECTED
  const messageRef = response.messageRef ? fromWire(response.messageRef) : row.statusOf
  const code = response.error?.code ?? Code.INTERNAL
  const hadWaiting = await releaseWaiting(tx, row, isRejected ? undefined : messageRef, code)
  if (isRejected) await handleRejection(tx, row, code, response.error?.message)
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
  const { to, localId, id } = row
  await settleRevision(tx, row, messageRef?.seq)
  const lastRemoval =
    messageRef && isGroup(to) ? { ...messageRef, seq: Number(response.lastRemovalSeq) } : undefined
  const chat = await getOrCreateChat(tx, to)
  if (lastRemoval?.seq) tx.put('chats', recordLastRemoval(chat, lastRemoval))
  if (!row.statusOf)
    tx.put('accepted', {
      acceptedAtMs,
      to,
      localId,
      id,
      sentAtMs: row.sentAtMs,
      relatesTo: row.relatesTo,
      lastRemoval,
      ...(row.epoch !== undefined && { epoch: row.epoch }),
    })
  const message = await tx.get('messages', [to, localId])
  if (!message || !messageRef) return
  const status = await resolveStatus(tx, message, messageRef, response.status)
  const sentAtMs = message.sentAtMs ?? row.sentAtMs
  // The answer to a query about a lost message has no order.
  const order = row.statusOf ? message.order : toOrder(to, messageRef, response.order)
  const accepted = { ...message, messageRef, order, status, sentAtMs, isStatusUnknown: undefined }
  tx.put('messages', accepted)
  if (hasCleared(chat, accepted)) await scheduleClearing(tx, chat)
  tx.put('chats', { ...chat, lastSentMs: Math.max(chat.lastSentMs ?? 0, sentAtMs ?? 0) })
  await indexMessageRef(tx, message, messageRef)
}

/**
 * Rejects the edits that exceed the server's limit. Otherwise, a retry of the edited message would
 * carry the edit's text, and would be rejected too.
 */
export async function rejectOversizedEdits(tx: WriteTransaction, bytesMax: number): Promise<void> {
  for (const { to, localId, original, body } of await tx.scan('outbox')) {
    if (!original || body.length <= bytesMax) continue
    // Undoing a revision changes the later rows.
    const row = await tx.get('outbox', [to, localId])
    tx.delete('outbox', [to, localId])
    if (row) await handleRejection(tx, row, Code.TOO_LARGE)
    const targetRow = await tx.get('outbox', [to, original.localId])
    const target = await tx.get('messages', [to, original.localId])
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
  { user: author, device }: Credentials,
): Promise<void> {
  const [acceptedMessages, outboxRows] = [await tx.scan('accepted'), await tx.scan('outbox')]
  for (const { to: chat, localId, id, sentAtMs } of [...acceptedMessages, ...outboxRows]) {
    if (sentAtMs) tx.put('dedup', { sentAtMs, chat, author, device, id, localId })
  }
  for (const { acceptedAtMs, to, localId } of acceptedMessages)
    tx.delete('accepted', [acceptedAtMs, to, localId])
  for (const sent of outboxRows.filter(({ sentAtMs }) => sentAtMs)) {
    // Undoing a revision changes the later rows.
    const row = (await tx.get('outbox', [sent.to, sent.localId])) ?? sent
    tx.delete('outbox', [row.to, row.localId])
    await releaseWaiting(tx, row, undefined, Code.ID_TOO_OLD)
    const message = await tx.get('messages', [row.to, row.localId])
    if (message?.status?.type === 'queued')
      tx.put('messages', { ...message, status: { type: 'unknown' } })
    else await handleRejection(tx, row, Code.ID_TOO_OLD)
  }
}

/**
 * Passes a message's ref to the rows that wait for it. Without a ref, the message was rejected with
 * `code`, and they are undone. Returns whether there were any.
 */
async function releaseWaiting(
  tx: WriteTransaction,
  { to, localId, isAwaited }: OutboxRow,
  messageRef: Cursor | undefined,
  code: Code,
): Promise<boolean> {
  if (!isAwaited) return false
  const rows = await tx.scan('outbox', { first: [to], last: [to, Infinity] })
  for (const key of rows.filter(({ waitsFor }) => waitsFor === localId)) {
    // Undoing a revision changes the later rows.
    const { waitsFor: _, ...row } = (await tx.get('outbox', [to, key.localId])) ?? key
    if (messageRef && row.relatesTo) {
      tx.put('outbox', { ...row, relatesTo: { ...row.relatesTo, messageRef } })
    } else {
      tx.delete('outbox', [to, row.localId])
      // After any other code, the recipients do not have the message.
      if (code === Code.ID_TOO_OLD) await handleRejection(tx, row, code)
      else await settleRevision(tx, row, undefined)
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
  { user }: Credentials,
  key: Pick<OutboxRow, 'localId' | 'id' | 'to'>,
  draft: Extract<Draft, { target: MessageKey }>,
): Promise<MessageRow> {
  const original = await getReferenced(tx, key.to, draft.target)
  const { localId, isOwn, messageRef, sentAtMs = Infinity } = original
  const text = draft.type === 'reaction' ? draft.emoji : draft.type === 'edit' ? draft.text : ''
  if (typeof text !== 'string' || (draft.type === 'reaction' && !isEmoji(text)))
    throw new InvalidError('a reaction must be an emoji, and an edit a string')
  if (
    draft.type !== 'reaction' &&
    isOwn &&
    sentAtMs < ((await getMetadata(tx, 'ownerSinceMs')) ?? 0)
  )
    throw new InvalidError('the message is older than this registration')
  if (original.content.type === 'deleted') throw new InvalidError('the message has been deleted')
  const revision = { relation: RELATIONS[draft.type], by: user, text, target: original }
  const revised = revise(original, revision, user)
  if (revised === original) throw new InvalidError('only its author can change this message')
  const status = messageRef || draft.type === 'reaction' ? undefined : original.status?.type
  const isUnsent = status === 'queued' || status === 'rejected'
  const isAwaited = isUnsent && (await getUnansweredRow(tx, original)) !== undefined
  const row = { ...key, original, ...encodeBody({ type: 'text', text }) }
  if (!isUnsent) tx.put('outbox', { ...row, relatesTo: referenceTo(revision.relation, original) })
  else if (isAwaited) tx.put('outbox', { ...row, ...waitingFor(original, revision.relation) })
  else if (draft.type === 'deletion') return deleteMessage(tx, key.to, localId).then(() => revised)
  else revised.isEdited = undefined
  // The file of a deleted message is kept, because the server may reject the deletion.
  if (draft.type === 'deletion') await stopTransfer(tx, key.to, localId)
  tx.put('messages', revised)
  const targetRow = isUnsent && (await tx.get('outbox', [key.to, localId]))
  if (targetRow) tx.put('outbox', { ...targetRow, ...encodeBody(revised.content), isAwaited })
  return revised
}

/**
 * Handles the answer to a row that has been deleted from the outbox, if it is a revision. `seq` is
 * the position that the server has given it, or undefined if the server has rejected it. Returns
 * the revision's target, if that is on this device.
 */
async function settleRevision(
  tx: WriteTransaction,
  row: OutboxRow,
  seq: number | undefined,
): Promise<MessageRow | undefined> {
  const { to, relatesTo, original } = row
  if (!relatesTo || !actionOf(row)) return undefined
  const me = (await getMetadata(tx, 'account'))?.user ?? ''
  const target = original ?? (await findReferenced(tx, to, me, relatesTo))
  const revision = seq === undefined ? undefined : toRevision(row, me, seq)
  if (target) await rebase(tx, to, target.localId, revision, row)
  return target
}

/** Returns the kind of revision in a row, if it has one. */
function actionOf({ relatesTo, statusOf }: OutboxRow): keyof typeof RELATIONS | undefined {
  const actions = statusOf ? [] : (Object.keys(RELATIONS) as (keyof typeof RELATIONS)[])
  return actions.find((action) => RELATIONS[action] === relatesTo?.relation)
}

/** Handles a rejection. A message keeps its status if only a status query was rejected. */
async function handleRejection(
  tx: WriteTransaction,
  row: OutboxRow,
  code: Code,
  reason?: string,
): Promise<void> {
  // The other codes have a text for developers.
  const cause = code === Code.POLICY_VIOLATION ? { code, reason } : { code }
  const [target, action] = [await settleRevision(tx, row, undefined), actionOf(row)]
  if (action) return addFailure(tx, { chat: row.to, action, localId: target?.localId, ...cause })
  const message = await tx.get('messages', [row.to, row.localId])
  if (!message || row.statusOf) return
  if (!row.isResend)
    return tx.put('messages', { ...message, status: { type: 'rejected', ...cause } })
  // The message was resent after a restore. If its id was rejected as too old, the restored cluster
  // may still have the message, so query its status. Any other rejection means that the message is
  // lost.
  return code === Code.ID_TOO_OLD
    ? enqueueStatusQuery(tx, message)
    : advanceStatus(tx, message, 'expired')
}

/** Returns a draft's content as its recipients will see it. */
function draftToContent(draft: Exclude<LoadedDraft, { target: MessageKey }>): Content {
  const text = draft.type === 'file' ? (draft.text ?? '') : draft.text
  if (typeof text !== 'string') throw new InvalidError('the text must be a string')
  if (draft.type === 'text') return { type: 'text', text }
  if (draft.type === 'custom') {
    const { customType, payload } = draft
    return validateContent({ type: 'custom', customType, payload, text })
  }
  if (!draft.bytes?.length) throw new InvalidError('the file is empty')
  const { bytes, mimeType, name = '', thumbnail, width, height, durationMs, waveform } = draft
  const details = { thumbnail, width, height, durationMs, waveform }
  const file = { id: '', name, mimeType, sizeBytes: bytes.length, ...details, isDownloaded: true }
  return validateContent({ type: 'file', text, file: judgeFile(file, bytes) })
}

/** Returns the current state of a message that the app refers to. */
async function getReferenced(
  tx: WriteTransaction,
  chat: string,
  key: MessageKey,
): Promise<MessageRow> {
  if (key?.chat !== chat) throw new InvalidError('the referenced message is in another chat')
  const message = await tx.get('messages', [chat, Number(key.localId) || 0])
  if (!message) throw new InvalidError('the message is not on this device')
  return message
}

function referenceTo(relation: Relation, { author, messageRef, id, isOwn }: MessageRow): RelatesTo {
  if (messageRef) return { relation, author, messageRef, id }
  throw isOwn ? new NotSentYetError() : new InvalidError('a notice cannot be referred to')
}
