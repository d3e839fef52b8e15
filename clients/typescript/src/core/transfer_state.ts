/**
 * Stored state of file transfers.
 *
 * A file is stored with its message before it is uploaded, and the message is sent once the upload
 * is complete. Later messages in the chat wait for it, so that both sides see the same order.
 */

import { encodeBody, isImage, mediaKind } from './body.js'
import { judgeFile } from './image_headers.js'
import { inOrder } from './order.js'
import {
  type ChatRow,
  type FileChunk,
  getMetadata,
  type MessageRow,
  type ReadTransaction,
  type Transfer,
  type WriteTransaction,
} from './store.js'
import type { Content, FileMetadata } from './types.js'

/** Larger images are downloaded only on request. */
const AUTO_DOWNLOAD_BYTES_MAX = 16 << 20
/**
 * Automatic downloads stop once a chat's unread files exceed this total size. Otherwise a sender
 * could trigger large downloads with a few small messages.
 */
const UNREAD_BYTES_MAX = 64 << 20
/** Number of recent messages whose files are downloaded when a message request is accepted. */
const WITHHELD_SCAN_MAX = 50

/**
 * Queues a received image or voice message for download, unless it exceeds the size limits, is part
 * of a message request, or comes from a blocked user.
 */
export async function maybeAutoDownload(
  tx: WriteTransaction,
  { isMessageRequest, unreadBytes = 0 }: ChatRow,
  { chat, localId, content, author, isOwn }: MessageRow,
): Promise<void> {
  if (content.type !== 'file' || isMessageRequest || (!isOwn && unreadBytes > UNREAD_BYTES_MAX))
    return
  const { file } = content
  const shouldDownload =
    (isImage(file) || mediaKind(file) === 'voice') &&
    !file.isDownloaded &&
    !file.isExpired &&
    file.sizeBytes <= AUTO_DOWNLOAD_BYTES_MAX
  if (
    shouldDownload &&
    !(await tx.get('profiles', author))?.isBlocked &&
    !(await getMetadata(tx, 'downloadsOnlyOnRequest'))
  )
    enqueueDownload(tx, { chat, localId, author }, file)
}

/** Queues the downloads that were withheld while a chat was a message request. */
export async function downloadWithheld(tx: WriteTransaction, chat: ChatRow): Promise<void> {
  let unreadBytes = 0
  const range = { ...inOrder(chat.id), reverse: true, limit: WITHHELD_SCAN_MAX }
  for (const message of await tx.scan('messages', range)) {
    if (message.content.type === 'file') unreadBytes += message.content.file.sizeBytes
    await maybeAutoDownload(tx, { ...chat, unreadBytes }, message)
  }
}

/** Stops a message's download, if it has one. The server keeps the file for this device. */
export async function cancelDownload(
  tx: WriteTransaction,
  chat: string,
  localId: number,
): Promise<void> {
  if ((await tx.get('transfers', [chat, localId]))?.type !== 'download') return
  tx.delete('transfers', [chat, localId])
  await takeFileChunks(tx, chat, localId)
}

/**
 * Deletes the content of a message's file, unless it may still have to be uploaded. Returns whether
 * no content is left.
 */
export async function evictFile(
  tx: WriteTransaction,
  chat: string,
  localId: number,
): Promise<boolean> {
  const message = await tx.get('messages', [chat, localId])
  if (message?.content.type !== 'file') return !(await tx.get('files', [chat, localId]))
  const isSent = ['accepted', 'delivered', 'read'].includes(message.status?.type ?? 'read')
  if (!isSent || (await tx.get('transfers', [chat, localId]))?.type === 'upload') return false
  await cancelDownload(tx, chat, localId)
  tx.delete('files', [chat, localId])
  const file = { ...message.content.file, isDownloaded: false }
  tx.put('messages', { ...message, content: { ...message.content, file } })
  return true
}

export function enqueueDownload(
  tx: WriteTransaction,
  { chat, localId, author: owner }: Pick<MessageRow, 'chat' | 'localId' | 'author'>,
  { id }: FileMetadata,
): void {
  tx.put('transfers', { chat, localId, type: 'download', owner, id })
}

/**
 * Handles a message that was resent with a new upload id. Returns the new content for the stored
 * message.
 */
export async function applyReupload(
  tx: WriteTransaction,
  message: MessageRow,
  resentContent: Content,
): Promise<Content> {
  const { chat, localId, content, author: owner } = message
  if (
    content.type !== 'file' ||
    resentContent.type !== 'file' ||
    resentContent.file.id === content.file.id
  )
    return content
  const { id, isExpired } = resentContent.file
  if (isExpired) return content
  const file = { ...content.file, id, isExpired }
  if (file.isDownloaded) tx.put('transfers', { chat, localId, type: 'release', owner, id })
  else if (await tx.get('transfers', [chat, localId])) enqueueDownload(tx, message, file)
  return { ...content, file }
}

/**
 * Records the upload id that the server assigned. Returns false if the message was deleted in the
 * meantime.
 */
export async function recordUploadStarted(
  tx: WriteTransaction,
  transfer: Transfer,
  id: string,
): Promise<boolean> {
  const messageExists = (await messageForTransfer(tx, transfer)) !== undefined
  // If the message was deleted, its transfer row may be gone too, so write the whole row.
  tx.put('transfers', { ...transfer, id, type: messageExists ? 'upload' : 'cancel' })
  return messageExists
}

/** Records a completed upload and moves its message to the outbox. */
export async function recordUploadDone(
  tx: WriteTransaction,
  transfer: Transfer,
  id: string,
  digest: Uint8Array,
): Promise<void> {
  const { chat, localId, relatesTo } = transfer
  const message = await messageForTransfer(tx, transfer)
  if (message?.content.type !== 'file') return
  const content: Content = { ...message.content, file: { ...message.content.file, id, digest } }
  tx.put('messages', { ...message, content })
  tx.put('outbox', {
    ...(await tx.get('outbox', [chat, localId])),
    localId,
    id: message.id,
    to: chat,
    relatesTo,
    ...encodeBody(content),
  })
  tx.delete('transfers', [chat, localId])
}

/** Returns the contiguous start of a file that has partly arrived. */
export async function readPartialFile(
  tx: ReadTransaction,
  { chat, localId }: Transfer,
): Promise<Uint8Array[]> {
  const range = { first: [chat, localId], last: [chat, localId, Infinity] }
  const pieces: Uint8Array[] = []
  let end = 0
  // Downloaded and imported chunks may overlap.
  for (const { offset, bytes } of await tx.scan('fileChunks', range)) {
    if (offset > end) break
    pieces.push(bytes.subarray(end - offset))
    end = Math.max(end, offset + bytes.length)
  }
  return pieces
}

/** Stores a chunk from which an interrupted download resumes. */
export async function recordDownloadChunk(
  tx: WriteTransaction,
  transfer: Transfer,
  offset: number,
  bytes: Uint8Array,
): Promise<void> {
  const { chat, localId } = transfer
  const imported = await tx.get('fileChunks', [chat, localId, offset])
  if (bytes.length > (imported?.bytes.length ?? 0) && (await messageForTransfer(tx, transfer)))
    tx.put('fileChunks', { chat, localId, offset, bytes })
}

/** Stores a downloaded file, and queues a request that lets the server release its copy. */
export async function recordDownloadDone(
  tx: WriteTransaction,
  transfer: Transfer,
  bytes: Uint8Array,
): Promise<void> {
  const message = await messageForTransfer(tx, transfer)
  if (message?.content.type !== 'file') return
  await takeFileChunks(tx, message.chat, message.localId)
  storeFile(tx, message, bytes)
  tx.put('transfers', { ...transfer, type: 'release' })
}

/** Stores the untrusted content of a message's file. */
export function storeFile(tx: WriteTransaction, message: MessageRow, bytes: Uint8Array): void {
  if (message.content.type !== 'file') return
  const { chat, localId } = message
  const { isExpired: _, ...file } = {
    ...judgeFile(message.content.file, bytes),
    isDownloaded: true,
  }
  tx.put('files', { chat, localId, bytes })
  tx.put('messages', { ...message, content: { ...message.content, file } })
}

/** Deletes and returns the chunks of an incomplete file, in order. */
export async function takeFileChunks(
  tx: WriteTransaction,
  chat: string,
  localId: number,
): Promise<FileChunk[]> {
  const chunks = await tx.scan('fileChunks', {
    first: [chat, localId],
    last: [chat, localId, Infinity],
  })
  for (const { offset } of chunks) tx.delete('fileChunks', [chat, localId, offset])
  return chunks
}

/**
 * Records a permanent failure: the server rejected the upload, or no longer has the file to
 * download.
 */
export async function recordTransferFailed(
  tx: WriteTransaction,
  transfer: Transfer,
  code: number,
): Promise<void> {
  const message = await messageForTransfer(tx, transfer)
  if (message?.content.type !== 'file') return
  tx.delete('transfers', [transfer.chat, transfer.localId])
  await takeFileChunks(tx, message.chat, message.localId)
  // If a file cannot be uploaded again after a restore, its message is still resent, although the
  // file may be missing from the server.
  if (transfer.type === 'upload' && (await tx.get('outbox', [transfer.chat, transfer.localId])))
    return
  const { file } = message.content
  if (transfer.type === 'upload')
    tx.put('messages', { ...message, status: { type: 'rejected', code } })
  else if (!file.isDownloaded)
    tx.put('messages', {
      ...message,
      content: { ...message.content, file: { ...file, isExpired: true } },
    })
}

/** Deletes a message's file from this device and cancels its pending transfer. */
export async function deleteFile(
  tx: WriteTransaction,
  { chat, localId, content, author: owner }: MessageRow,
): Promise<void> {
  if (content.type !== 'file') return
  const { id, isDownloaded, isExpired } = content.file
  await takeFileChunks(tx, chat, localId)
  tx.delete('files', [chat, localId])
  await stopTransfer(tx, chat, localId)
  if (id && !isDownloaded && !isExpired)
    tx.put('transfers', { chat, localId, type: 'release', owner, id })
}

/** Stops the upload or download of a message's file, and keeps the stored content. */
export async function stopTransfer(
  tx: WriteTransaction,
  chat: string,
  localId: number,
): Promise<void> {
  const transfer = await tx.get('transfers', [chat, localId])
  if (transfer?.type === 'upload' && transfer.id)
    tx.put('transfers', { ...transfer, type: 'cancel' })
  else if (transfer?.type === 'upload' || transfer?.type === 'download')
    tx.delete('transfers', [chat, localId])
}

/** Returns the message of a transfer, unless it was deleted or now has a different file. */
async function messageForTransfer(
  tx: WriteTransaction,
  { chat, localId, type, id }: Transfer,
): Promise<MessageRow | undefined> {
  const transfer = await tx.get('transfers', [chat, localId])
  return transfer?.type === type && (type !== 'download' || transfer.id === id)
    ? tx.get('messages', [chat, localId])
    : undefined
}
