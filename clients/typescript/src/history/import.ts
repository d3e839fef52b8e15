/**
 * Merges archive parts into the store. Messages are identified by their refs, so an archive can
 * overlap with the messages that this device has received, and can be imported repeatedly.
 */

import { changeState, fromWireState, hasCleared } from '../core/chat_state.js'
import { fillPlaceholder } from '../core/encryption.js'
import { fetchIfNew } from '../core/fetches.js'
import { isAddress, isGroup } from '../core/ids.js'
import { getOrCreateChat, messageRefKey, nextLocalId, sideOf } from '../core/messages.js'
import { nextStatus, RECEIPT_ORDER } from '../core/receipts.js'
import { JUMP_SEQS_MIN, rebase } from '../core/revisions.js'
import { covers, fromWire } from '../core/session.js'
import {
  type ChatRow,
  getMetadata,
  type MessageRefRow,
  type MessageRow,
  NOTICE_SIDE,
  type ReceiptRange,
  setMetadata,
  updateProfile,
  type Version,
  type WriteTransaction,
} from '../core/store.js'
import { storeFile, takeFileChunks } from '../core/transfer_state.js'
import type { Cursor } from '../core/types.js'
import type {
  Chat as ArchivedChat,
  Message as ArchivedMessage,
  Part,
} from '../gen/roost/history/v1/history_pb.js'
import { Relation } from '../gen/roost/v1/messaging_pb.js'
import { fromArchived } from './message_format.js'

/**
 * Imports a part.
 *
 * @param isCurrent Whether this device has seen all receipts and read marks since the export. That
 *   is true for a transfer, but not for a file.
 */
export async function importPart(
  tx: WriteTransaction,
  part: Part,
  isCurrent: boolean,
): Promise<void> {
  for (const { user, name } of part.contacts) {
    // The archive may be older than the removal of the contact.
    if ((await tx.get('chats', user))?.state?.accepted?.isSet === false) continue
    const contactName = (await tx.get('profiles', user))?.contactName ?? name
    await updateProfile(tx, user, { isContact: true, contactName })
  }
  for (const archived of part.chats) {
    if (!isAddress(archived.id)) continue
    const chat = await getOrCreateChat(tx, archived.id)
    await mergeSettings(tx, chat, archived)
    await new ChatImporter(tx, part.user, chat, isCurrent).import(archived.messages)
    tx.put('chats', chat)
    if (archived.messages.length > 0 && !chat.hasLeft) await fetchIfNew(tx, chat.id)
  }
}

/** Merges a chat's state, and copies the settings that this device does not know. */
async function mergeSettings(
  tx: WriteTransaction,
  chat: ChatRow,
  archived: ArchivedChat,
): Promise<void> {
  await changeState(tx, chat, fromWireState(archived.state))
  // The user may have left since the export.
  if (isGroup(chat.id) && chat.hasLeft === undefined) setMetadata(tx, 'accountFetch', Math.random())
  if (isGroup(chat.id)) chat.hasLeft ??= archived.hasLeft
  chat.addedBy ??= archived.addedBy || undefined
  if (archived.isEncrypted && (chat.encryption ?? 'off') === 'off') chat.encryption = 'on'
  chat.hasSentMessage ||= archived.hasSentMessage
  // An empty chat does not show that the user has accepted anything.
  if (archived.isMessageRequest) chat.isMessageRequest ??= true
  else if (archived.messages.length > 0) chat.isMessageRequest = false
  const isEmpty = chat.derived?.lastLocalId === undefined
  const timestampMs = Math.min(Number(archived.timestampMs), Date.now())
  chat.timestampMs = isEmpty ? timestampMs : Math.max(chat.timestampMs, timestampMs)
  if (isGroup(chat.id) && !(await tx.get('profiles', chat.id))?.name)
    await updateProfile(tx, chat.id, { name: archived.name })
}

/** Imports messages of one chat. */
class ChatImporter {
  #receipts: ReceiptRange[] = []
  /** Whether this device or the archive has an entry that was queued after a restore. */
  #hasJump = false

  constructor(
    private readonly tx: WriteTransaction,
    private readonly me: string,
    private readonly chat: ChatRow,
    private readonly isCurrent: boolean,
  ) {}

  /** The caller stores the chat. */
  async import(messages: ArchivedMessage[]): Promise<void> {
    const { tx, chat } = this
    const range = { first: [chat.id], last: [chat.id, Infinity] }
    this.#receipts = await tx.scan('receiptRanges', range)
    const positions = [await getMetadata(tx, 'cursor'), ...messages.map((it) => it.queuePosition)]
    this.#hasJump = positions.some((position) => (position?.seq ?? 0) >= JUMP_SEQS_MIN)
    // The other device may have received a message before this device got its send response.
    const unconfirmedIds = new Set((await tx.scan('outbox', range)).map(({ id }) => id))
    const items = messages.flatMap((archived) => {
      const isUnconfirmed = archived.author === this.me && unconfirmedIds.has(archived.id)
      if (!archived.messageRef || isUnconfirmed) return []
      const ref = fromWire(archived.messageRef)
      const message = fromArchived(archived, ref, chat.id, this.me)
      if (hasCleared(chat, message)) return []
      const side = message.noticeRef ? NOTICE_SIDE : sideOf(chat.id, message.isOwn)
      return [{ archived, message, indexRow: { chat: chat.id, side, ...ref } as MessageRefRow }]
    })
    const index = await readIndex(
      tx,
      items.map(({ indexRow }) => indexRow),
    )
    for (const { archived, message, indexRow } of items) {
      const storedRow = index.get(indexKey(indexRow))
      const localId = await this.#merge(message, storedRow?.localId, archived.isUnread)
      if (storedRow?.localId === undefined) tx.put('messageRefs', { ...indexRow, localId })
      // A reference with incarnation 0 cannot be resolved while the chat is empty.
      const unresolvedRow = index.get(indexKey({ ...indexRow, incarnation: 0 }))
      for (const revision of [unresolvedRow, storedRow].flatMap(
        (row) => row?.missedRevisions ?? [],
      ))
        await rebase(tx, chat.id, localId, revision)
      if (unresolvedRow)
        tx.delete('messageRefs', messageRefKey(chat.id, message.isOwn, unresolvedRow))
      if (archived.fileChunk.length > 0) await this.#addFileChunk(localId, archived)
    }
  }

  /** Stores a message, or updates the copy that this device has. Returns its local id. */
  async #merge(
    message: MessageRow,
    indexedKey: number | undefined,
    isUnread: boolean,
  ): Promise<number> {
    const { tx, chat } = this
    const indexed =
      indexedKey === undefined ? undefined : await tx.get('messages', [chat.id, indexedKey])
    if (indexed?.id === message.id) return this.#update(indexed, message)
    const resent = await this.#findResent(message)
    if (resent) return this.#update(resent, message)
    const localId = nextLocalId(chat, Date.now())
    this.#insert({ ...message, localId, isUnread: isUnread && this.#mayBeUnread(message) })
    return localId
  }

  /** Whether this device has seen no read mark that covers a message. */
  #mayBeUnread({ queuePosition, isOwn, content }: MessageRow): boolean {
    const { readPosition, readElsewhere } = this.chat
    if (!this.isCurrent || !queuePosition || isOwn || content.type === 'deleted') return false
    return ![readPosition?.queuePosition, readElsewhere].some(
      (mark) => mark && covers(mark, queuePosition),
    )
  }

  /** Returns this device's copy of a message that may have had another ref before a restore. */
  async #findResent(message: MessageRow): Promise<MessageRow | undefined> {
    const { sentAtMs, chat, author, id } = message
    // A scan per message is slow, so it is limited to accounts that a restore has affected.
    if (!sentAtMs || !this.#hasJump) return undefined
    const prefix = [sentAtMs, chat, author]
    const rows = await this.tx.scan('dedup', { first: prefix, last: [...prefix, Infinity] })
    const row = rows.find((row) => row.id === id)
    return row && this.tx.get('messages', [chat, row.localId])
  }

  #insert(message: MessageRow): void {
    const { chat } = this
    const { localId, queuePosition, messageRef } = message
    if (!this.isCurrent && message.status?.type === 'accepted') message.isStatusUnknown = true
    if (messageRef) this.#applyReceipts(message, messageRef)
    this.tx.put('messages', message)
    const { sentAtMs, author, id } = message
    if (sentAtMs) this.tx.put('dedup', { sentAtMs, chat: chat.id, author, device: 0, id, localId })
    const last = chat.lastIncoming?.queuePosition
    if (message.isUnread && queuePosition && !(last && covers(last, queuePosition)))
      chat.lastIncoming = { queuePosition, messageRef }
  }

  /** Applies the receipts that reached this device before the message did. */
  #applyReceipts(message: MessageRow, { incarnation, seq }: Cursor): void {
    if (!message.status || message.isStatusUnknown) return
    const receipts = this.#receipts.filter(
      (range) => range.incarnation === incarnation && range.first <= seq && seq <= range.last,
    )
    for (const type of RECEIPT_ORDER)
      if (receipts.some(({ receiptType }) => receiptType === type))
        message.status = nextStatus(message.status, type)
  }

  /** Applies the changes that are certain to be newer than this device's copy. */
  async #update(old: MessageRow, archived: MessageRow): Promise<number> {
    const stored = fillPlaceholder(old, archived)
    if (stored !== old) this.tx.put('messages', stored)
    const target = archived.isEncrypted ? { author: archived.author, id: archived.id } : undefined
    const { chat, localId, author } = stored
    const { content, status, reactions, versions = {} } = archived
    if (stored.status && (status?.type === 'delivered' || status?.type === 'read')) {
      const newStatus = nextStatus(stored.status, status.type)
      if (newStatus !== stored.status)
        this.tx.put('messages', { ...stored, status: newStatus, isStatusUnknown: undefined })
    }
    const apply = (relation: Relation, by: string, text: string, version?: Version) =>
      rebase(this.tx, chat, localId, { relation, by, text, version, target })
    if (content.type === 'deleted') await apply(Relation.DELETION, author, '')
    for (const [key, version] of Object.entries(versions)) {
      if (key) await apply(Relation.REACTION, key, reactions?.[key] ?? '', version)
      else if ('text' in content) await apply(Relation.EDIT, author, content.text, version)
    }
    return localId
  }

  async #addFileChunk(localId: number, { fileChunk, fileOffset }: ArchivedMessage): Promise<void> {
    const { tx } = this
    const chat = this.chat.id
    const message = await tx.get('messages', [chat, localId])
    if (message?.content.type !== 'file') return
    const { isDownloaded, sizeBytes } = message.content.file
    // Copy the chunk, because storing a view would store the whole part.
    const chunk = { chat, localId, offset: Number(fileOffset), bytes: new Uint8Array(fileChunk) }
    const isLast = chunk.offset + chunk.bytes.length >= sizeBytes
    if (!isLast && !isDownloaded) return tx.put('fileChunks', chunk)
    const chunks = [...(await takeFileChunks(tx, chat, localId)), chunk]
    let end = 0
    // Chunks of an earlier, interrupted import may overlap with these.
    for (const { offset, bytes } of chunks)
      if (offset <= end) end = Math.max(end, offset + bytes.length)
    if (isDownloaded || end !== sizeBytes) return
    const content = new Uint8Array(sizeBytes)
    for (const { offset, bytes } of chunks) if (offset < end) content.set(bytes, offset)
    storeFile(tx, message, content)
  }
}

const indexKey = ({ side, incarnation, seq }: MessageRefRow): string =>
  `${side} ${incarnation} ${seq}`

/**
 * Reads the stored index rows for these refs, also under incarnation 0. A few range scans are much
 * faster in IndexedDB than one read per message.
 */
async function readIndex(
  tx: WriteTransaction,
  refs: MessageRefRow[],
): Promise<Map<string, MessageRefRow>> {
  const ranges = new Map<string, { prefix: (string | number)[]; min: number; max: number }>()
  for (const { chat, side, incarnation, seq } of refs) {
    for (const prefix of [incarnation, 0].map((incarnation) => [chat, side, incarnation])) {
      const { min = seq, max = seq } = ranges.get(prefix.join()) ?? {}
      ranges.set(prefix.join(), { prefix, min: Math.min(min, seq), max: Math.max(max, seq) })
    }
  }
  const index = new Map<string, MessageRefRow>()
  for (const { prefix, min, max } of ranges.values()) {
    const range = { first: [...prefix, min], last: [...prefix, max] }
    for (const row of await tx.scan('messageRefs', range)) index.set(indexKey(row), row)
  }
  return index
}
