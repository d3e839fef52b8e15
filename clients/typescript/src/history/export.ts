/** Reads the store as a sequence of archive parts. The store may change between two parts. */

import { create, toBinary } from '@bufbuild/protobuf'
import { getText } from '../core/body.js'
import { toWireState } from '../core/chat_state.js'
import type { ExportPosition } from '../core/history_rows.js'
import { isGroup, SYSTEM_CHAT } from '../core/ids.js'
import { messagePages, newestFirst } from '../core/messages.js'
import { revert } from '../core/revisions.js'
import type { ChatRow, MessageRow, ReadTransaction, Store } from '../core/store.js'
import {
  type Chat as ArchivedChat,
  ChatSchema,
  ContactSchema,
  MessageSchema,
  type Part,
  PartSchema,
} from '../gen/roost/history/v1/history_pb.js'
import { toArchived } from './message_format.js'

/** Approximate size of a part. */
const PART_BYTES = 4 << 20
/**
 * Size that each message counts for in addition to its content. It limits a part to about 2,000
 * messages, because the store is locked while a part is imported.
 */
const MESSAGE_BYTES = 2 << 10

/** An encoded `Part` and the start of the next one. */
export interface ExportedPart {
  bytes: Uint8Array
  progress: number
  next: ExportPosition | 'end'
}

/** Reads the part at `start`, or the first part. */
export async function exportPart(
  store: Pick<Store, 'read'>,
  user: string,
  start?: ExportPosition,
): Promise<ExportedPart> {
  const totalBytes = start?.totalBytes ?? (await estimateBytes(store))
  return store.read(async (tx) => {
    const position = { chat: '', fileOffset: 0, doneBytes: 0, totalBytes, ...start }
    const part = create(PartSchema, { user })
    for (const { id, isContact, contactName } of start ? [] : await tx.scan('profiles'))
      if (isContact) part.contacts.push(create(ContactSchema, { user: id, name: contactName }))
    part.isLast = await fillPart(tx, part, position)
    part.progress = part.isLast ? 1 : Math.min(position.doneBytes / totalBytes, 1)
    const next = part.isLast ? 'end' : position
    return { bytes: toBinary(PartSchema, part), progress: part.progress, next }
  })
}

/** Adds chats to a part and advances `position`. Returns whether it reached the end. */
async function fillPart(
  tx: ReadTransaction,
  part: Part,
  position: ExportPosition,
): Promise<boolean> {
  const limit = position.doneBytes + PART_BYTES
  for (const chat of await tx.scan('chats', { first: position.chat })) {
    if (chat.id === SYSTEM_CHAT) continue
    if (chat.id !== position.chat) Object.assign(position, { chat: chat.id, sortKey: undefined })
    const archivedChat = await toArchivedChat(tx, chat)
    part.chats.push(archivedChat)
    const outbox = await tx.scan('outbox', { first: [chat.id], last: [chat.id, Infinity] })
    for await (const stored of newestFirst(tx, chat.id, position.sortKey)) {
      const pending = outbox.find(({ original }) => original?.localId === stored.localId)
      const message = revert(stored, pending)
      const { localId, sortKey, content } = message
      if (sortKey !== position.sortKey) Object.assign(position, { sortKey, fileOffset: 0 })
      const freeBytes = limit - position.doneBytes
      if (freeBytes <= 0) return false
      const archived = await toArchived(tx, message)
      if (!archived) continue
      archivedChat.messages.push(archived)
      position.doneBytes += MESSAGE_BYTES + toBinary(MessageSchema, archived).length
      const file = content.type === 'file' && (await tx.get('files', [chat.id, localId]))
      if (!file) continue
      archived.fileOffset = BigInt(position.fileOffset)
      archived.fileChunk = file.bytes.subarray(position.fileOffset, position.fileOffset + freeBytes)
      position.fileOffset += archived.fileChunk.length
      position.doneBytes += archived.fileChunk.length
      if (position.fileOffset < file.bytes.length) return false
    }
  }
  return true
}

async function toArchivedChat(tx: ReadTransaction, chat: ChatRow): Promise<ArchivedChat> {
  const isDeleted = chat.state?.deleted?.isSet && chat.derived?.sortKey === undefined
  const name =
    isGroup(chat.id) && !isDeleted ? (await tx.get('profiles', chat.id))?.name : undefined
  // `create` copies only the fields of the schema, so the draft is not included.
  return create(ChatSchema, {
    ...chat,
    isEncrypted: !['unknown', 'off'].includes(chat.encryption ?? 'unknown'),
    name,
    state: toWireState(chat),
    timestampMs: BigInt(chat.timestampMs),
  })
}

/** Estimates a message's share of the export, for reporting progress. */
const messageBytes = ({ content }: MessageRow): number =>
  MESSAGE_BYTES +
  getText(content).length +
  (content.type === 'file' ? (content.file.thumbnail?.length ?? 0) : 0)

async function estimateBytes(store: Pick<Store, 'read'>): Promise<number> {
  let bytes = 0
  for await (const page of messagePages(store)) {
    for (const message of page) {
      const file = message.content.type === 'file' ? message.content.file : undefined
      bytes += messageBytes(message) + (file?.isDownloaded ? file.sizeBytes : 0)
    }
  }
  return bytes
}
