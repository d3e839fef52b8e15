/**
 * Files of messages, as rows.
 *
 * A file is stored with its message before it is uploaded, and the message is sent when the server has the whole file. Later
 * messages of its chat wait for it, so that both sides see the same order.
 */

import { bodyOf, isPicture } from './body.js'
import { imageName, PIXELS_MAX, readImageHeader } from './images.js'
import type { Chat, Content, FileInfo, Message, Transfer, Writer } from './store.js'

/** Larger pictures are loaded when a person asks for them. */
const LOADED_BYTES_MAX = 16 << 20
/** The same for the unread files of a chat in sum. A message costs its sender far less than its download. */
const UNREAD_BYTES_MAX = 64 << 20

/** Downloads the picture of a received message, unless it is in a message request or from a blocked person. */
export async function expect(rows: Writer, { isAsking, unreadBytes = 0 }: Chat, { chat, order, content, author, isMine }: Message): Promise<void> {
  if (content.is !== 'file' || isAsking || (!isMine && unreadBytes > UNREAD_BYTES_MAX)) return
  const { file } = content
  const isWanted = isPicture(file) && !file.isHere && !file.isGone && file.bytes <= LOADED_BYTES_MAX
  if (isWanted && !(await rows.get('people', author))?.isBlocked) load(rows, chat, order, file)
}

export function load(rows: Writer, chat: string, order: number, { owner, id }: FileInfo): void {
  rows.put('transfers', { chat, order, is: 'load', owner, id })
}

/** A message has come a second time, with the id of a new upload. Returns the content that the stored message gets. */
export async function renewed(rows: Writer, { chat, order, content }: Message, again: Content): Promise<Content> {
  if (content.is !== 'file' || again.is !== 'file' || again.file.id === content.file.id) return content
  const { owner, id, isGone } = again.file
  if (isGone) return content
  const file = { ...content.file, id, isGone }
  if (file.isHere) rows.put('transfers', { chat, order, is: 'release', owner, id })
  else if (await rows.get('transfers', [chat, order])) load(rows, chat, order, file)
  return { ...content, file }
}

/** The upload has a place on the server. Returns false if the message was deleted meanwhile. */
export async function begun(rows: Writer, transfer: Transfer, id: string): Promise<boolean> {
  const isWanted = (await current(rows, transfer)) !== undefined
  // After a deletion there may be no row.
  rows.put('transfers', { ...transfer, id, is: isWanted ? 'upload' : 'forget' })
  return isWanted
}

/** The server has the whole file, so the message can be sent. */
export async function uploaded(rows: Writer, transfer: Transfer, id: string, digest: Uint8Array): Promise<void> {
  const { chat, order, about } = transfer
  const message = await current(rows, transfer)
  if (message?.content.is !== 'file') return
  const content: Content = { ...message.content, file: { ...message.content.file, id, digest } }
  rows.put('messages', { ...message, content })
  rows.put('outbox', { ...(await rows.get('outbox', [chat, order])), order, id: message.id, to: chat, about, ...bodyOf(content) })
  rows.delete('transfers', [chat, order])
}

/** This device has the file now, and tells the server. */
export async function loaded(rows: Writer, transfer: Transfer, bytes: Uint8Array): Promise<void> {
  const { chat, order } = transfer
  const message = await current(rows, transfer)
  if (message?.content.is !== 'file') return
  const file = { ...message.content.file, isHere: true }
  // What is not safe to decode is an ordinary file.
  if (isPicture(file)) file.type = readImageHeader(bytes, PIXELS_MAX.image)?.type ?? 'application/octet-stream'
  if (isPicture(file)) file.name = imageName(file.name, file.type)
  rows.put('files', { chat, order, bytes })
  rows.put('messages', { ...message, content: { ...message.content, file } })
  rows.put('transfers', { ...transfer, is: 'release' })
}

/** The server will never take the file of an upload, or does not have the one of a download any more. */
export async function failed(rows: Writer, transfer: Transfer, code: number): Promise<void> {
  const message = await current(rows, transfer)
  if (message?.content.is !== 'file') return
  rows.delete('transfers', [transfer.chat, transfer.order])
  // After a restoration, a message whose second upload fails is sent without its file.
  if (transfer.is === 'upload' && (await rows.get('outbox', [transfer.chat, transfer.order]))) return
  const { file } = message.content
  if (transfer.is === 'upload') rows.put('messages', { ...message, sent: { is: 'refused', code } })
  else rows.put('messages', { ...message, content: { ...message.content, file: { ...file, isGone: true } } })
}

/** Deletes the file of a message from this device, and what is still to do with it. */
export async function drop(rows: Writer, { chat, order, content }: Message): Promise<void> {
  if (content.is !== 'file') return
  const transfer = await rows.get('transfers', [chat, order])
  const { id, owner, isHere, isGone } = content.file
  rows.delete('files', [chat, order])
  rows.delete('transfers', [chat, order])
  if (transfer?.is === 'upload' && transfer.id) rows.put('transfers', { ...transfer, is: 'forget' })
  else if (transfer?.is === 'release' || (id && !isHere && !isGone)) {
    rows.put('transfers', { chat, order, is: 'release', owner, id })
  }
}

/** The message of a transfer, unless it was deleted or has another file by now. */
async function current(rows: Writer, { chat, order, is, id }: Transfer): Promise<Message | undefined> {
  const transfer = await rows.get('transfers', [chat, order])
  return transfer?.is === is && (is !== 'load' || transfer.id === id) ? rows.get('messages', [chat, order]) : undefined
}
