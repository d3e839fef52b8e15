/**
 * Stored state of file transfers.
 *
 * A file is stored with its message before it is uploaded, and the message is sent once the upload
 * is complete. Later messages in the chat wait for it, so that both sides see the same order.
 */

import { encodeBody, isImage, mediaKind } from './body.js'
import { imageName, PIXELS_MAX, readImageHeader } from './image_headers.js'
import {
  type Chat,
  type Content,
  type FileChunk,
  type FileInfo,
  getMetadata,
  type Message,
  type ReadTransaction,
  type Transfer,
  type WriteTransaction,
} from './store.js'

/** Larger images are downloaded only on request. */
const AUTO_DOWNLOAD_BYTES_MAX = 16 << 20
/**
 * Automatic downloads stop once a chat's unread files exceed this total size. Otherwise a sender
 * could trigger large downloads with a few small messages.
 */
const UNREAD_BYTES_MAX = 64 << 20

/**
 * Queues a received image or voice message for download, unless it exceeds the size limits, is part
 * of a message request, or comes from a blocked user.
 */
export async function maybeAutoDownload(
  tx: WriteTransaction,
  { isMessageRequest, unreadBytes = 0 }: Chat,
  { chat, sortKey, content, author, isOwn }: Message,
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
    enqueueDownload(tx, chat, sortKey, file)
}

/** Stops a message's download, if it has one. The server keeps the file for this device. */
export async function cancelDownload(
  tx: WriteTransaction,
  chat: string,
  sortKey: number,
): Promise<void> {
  if ((await tx.get('transfers', [chat, sortKey]))?.type !== 'download') return
  tx.delete('transfers', [chat, sortKey])
  await takeFileChunks(tx, chat, sortKey)
}

/**
 * Deletes the content of a message's file, unless it may still have to be uploaded. Returns whether
 * no content is left.
 */
export async function evictFile(
  tx: WriteTransaction,
  chat: string,
  sortKey: number,
): Promise<boolean> {
  const message = await tx.get('messages', [chat, sortKey])
  if (message?.content.type !== 'file') return !(await tx.get('files', [chat, sortKey]))
  const isSent = ['accepted', 'delivered', 'read'].includes(message.status?.type ?? 'read')
  if (!isSent || (await tx.get('transfers', [chat, sortKey]))?.type === 'upload') return false
  await cancelDownload(tx, chat, sortKey)
  tx.delete('files', [chat, sortKey])
  const file = { ...message.content.file, isDownloaded: false }
  tx.put('messages', { ...message, content: { ...message.content, file } })
  return true
}

export function enqueueDownload(
  tx: WriteTransaction,
  chat: string,
  sortKey: number,
  { owner, id }: FileInfo,
): void {
  tx.put('transfers', { chat, sortKey, type: 'download', owner, id })
}

/**
 * Handles a message that was resent with a new upload id. Returns the new content for the stored
 * message.
 */
export async function applyReupload(
  tx: WriteTransaction,
  { chat, sortKey, content }: Message,
  resentContent: Content,
): Promise<Content> {
  if (
    content.type !== 'file' ||
    resentContent.type !== 'file' ||
    resentContent.file.id === content.file.id
  )
    return content
  const { owner, id, isExpired } = resentContent.file
  if (isExpired) return content
  const file = { ...content.file, id, isExpired }
  if (file.isDownloaded) tx.put('transfers', { chat, sortKey, type: 'release', owner, id })
  else if (await tx.get('transfers', [chat, sortKey])) enqueueDownload(tx, chat, sortKey, file)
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
  const { chat, sortKey, relatesTo } = transfer
  const message = await messageForTransfer(tx, transfer)
  if (message?.content.type !== 'file') return
  const content: Content = { ...message.content, file: { ...message.content.file, id, digest } }
  tx.put('messages', { ...message, content })
  tx.put('outbox', {
    ...(await tx.get('outbox', [chat, sortKey])),
    sortKey,
    id: message.id,
    to: chat,
    relatesTo,
    ...encodeBody(content),
  })
  tx.delete('transfers', [chat, sortKey])
}

/** Returns the contiguous start of a file that has partly arrived. */
export async function readPartialFile(
  tx: ReadTransaction,
  { chat, sortKey }: Transfer,
): Promise<Uint8Array[]> {
  const range = { first: [chat, sortKey], last: [chat, sortKey, Infinity] }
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
  const { chat, sortKey } = transfer
  const imported = await tx.get('fileChunks', [chat, sortKey, offset])
  if (bytes.length > (imported?.bytes.length ?? 0) && (await messageForTransfer(tx, transfer)))
    tx.put('fileChunks', { chat, sortKey, offset, bytes })
}

/** Stores a downloaded file, and queues a request that lets the server release its copy. */
export async function recordDownloadDone(
  tx: WriteTransaction,
  transfer: Transfer,
  bytes: Uint8Array,
): Promise<void> {
  const message = await messageForTransfer(tx, transfer)
  if (message?.content.type !== 'file') return
  await takeFileChunks(tx, message.chat, message.sortKey)
  storeFile(tx, message, bytes)
  tx.put('transfers', { ...transfer, type: 'release' })
}

/** Stores the untrusted content of a message's file. */
export function storeFile(tx: WriteTransaction, message: Message, bytes: Uint8Array): void {
  if (message.content.type !== 'file') return
  const { chat, sortKey } = message
  const { isExpired: _, ...file } = { ...message.content.file, isDownloaded: true }
  // An image that is unsafe to decode becomes a plain file.
  if (isImage(file))
    file.mimeType = readImageHeader(bytes, PIXELS_MAX.image)?.type ?? 'application/octet-stream'
  if (isImage(file)) file.name = imageName(file.name, file.mimeType)
  tx.put('files', { chat, sortKey, bytes })
  tx.put('messages', { ...message, content: { ...message.content, file } })
}

/** Deletes and returns the chunks of an incomplete file, in order. */
export async function takeFileChunks(
  tx: WriteTransaction,
  chat: string,
  sortKey: number,
): Promise<FileChunk[]> {
  const chunks = await tx.scan('fileChunks', {
    first: [chat, sortKey],
    last: [chat, sortKey, Infinity],
  })
  for (const { offset } of chunks) tx.delete('fileChunks', [chat, sortKey, offset])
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
  tx.delete('transfers', [transfer.chat, transfer.sortKey])
  await takeFileChunks(tx, message.chat, message.sortKey)
  // If a file cannot be uploaded again after a restore, its message is still resent, although the
  // file may be missing from the server.
  if (transfer.type === 'upload' && (await tx.get('outbox', [transfer.chat, transfer.sortKey])))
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
  { chat, sortKey, content }: Message,
): Promise<void> {
  if (content.type !== 'file') return
  const { id, owner, isDownloaded, isExpired } = content.file
  await takeFileChunks(tx, chat, sortKey)
  tx.delete('files', [chat, sortKey])
  await stopTransfer(tx, chat, sortKey)
  if (id && !isDownloaded && !isExpired)
    tx.put('transfers', { chat, sortKey, type: 'release', owner, id })
}

/** Stops the upload or download of a message's file, and keeps the stored content. */
export async function stopTransfer(
  tx: WriteTransaction,
  chat: string,
  sortKey: number,
): Promise<void> {
  const transfer = await tx.get('transfers', [chat, sortKey])
  if (transfer?.type === 'upload' && transfer.id)
    tx.put('transfers', { ...transfer, type: 'cancel' })
  else if (transfer?.type === 'upload' || transfer?.type === 'download')
    tx.delete('transfers', [chat, sortKey])
}

/** Returns the message of a transfer, unless it was deleted or now has a different file. */
async function messageForTransfer(
  tx: WriteTransaction,
  { chat, sortKey, type, id }: Transfer,
): Promise<Message | undefined> {
  const transfer = await tx.get('transfers', [chat, sortKey])
  return transfer?.type === type && (type !== 'download' || transfer.id === id)
    ? tx.get('messages', [chat, sortKey])
    : undefined
}
