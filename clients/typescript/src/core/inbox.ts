/**
 * Applies queue entries to the store: messages, copies of messages sent by the user's other
 * devices, and notices.
 *
 * Each frame is applied in one transaction, and applying it again has no effect.
 */

import {
  type Contact,
  type Entries,
  type Envelope,
  type GroupNotice,
  Kind,
  type Notice,
  NoticeSchema,
  type ReadNotice,
  Relation,
  Status,
  type UndeliveredNotice,
} from '../gen/roost/v1/messaging_pb.js'
import { toContent, tryDecode } from './body.js'
import { handleInvitation, handleSignal } from './calls.js'
import { applyStates, changeState, hasCleared, inferAcceptance } from './chat_state.js'
import { meaningOf } from './content.js'
import {
  canEncrypt,
  type EntryKeyring,
  fillPlaceholder,
  isAuthentic,
  isQuoted,
  recordUnreadable,
} from './encryption.js'
import { fetchIfNew, observeAuthor } from './fetches.js'
import { applyGroupNotice, recordLastRemoval, toGroupChange } from './groups.js'
import { hasHistoryWork, isHistorySignal } from './history_state.js'
import { CALL_SIGNAL_PREFIX, isGroup, isServiceAccount, needsConsent, SYSTEM_CHAT } from './ids.js'
import {
  findReferenced,
  getOrCreateChat,
  handleRevision,
  indexMessageRef,
  newestFirst,
  nextLocalId,
} from './messages.js'
import { toOrder } from './order.js'
import { resolveStatus } from './receipts.js'
import { JUMP_SEQS_MIN, MODERATOR } from './revisions.js'
import { covers, fromWire } from './session.js'
import {
  type ChatRow,
  type Credentials,
  getMetadata,
  type MessageRow,
  NOTICE_SIDE,
  observePuts,
  PRESENCE_HIDDEN,
  PRIMARY_KEYS,
  type RelatesTo,
  setMetadata,
  updateProfile,
  type WriteTransaction,
} from './store.js'
import { applyReupload, deleteFile, maybeAutoDownload } from './transfer_state.js'
import type { AccountChange, Content, Cursor, MessageKey } from './types.js'
import { applyReadElsewhere, updateAlerts } from './unread.js'

/**
 * Maximum number of messages to scan for the one that an undelivered notice refers to. The notice
 * arrives right after that message, so the message is recent. The limit is needed because a notice
 * about a reaction does not match any stored message.
 */
const UNDELIVERED_SCAN_MAX = 2_000
/** Maximum number of jumps that a device remembers. */
const JUMPS_MAX = 16
const START: Cursor = { incarnation: 0, seq: 0 }
/** The notices that concern a chat rather than the account. */
const CHAT_NOTICES: Notice['notice']['case'][] = [
  'groupChanged',
  'undelivered',
  'read',
  'chatsChanged',
]

export interface AppliedEntries {
  cursor: Cursor
  /** The new messages from other users, without history. */
  arrivals: MessageKey[]
  /** The chats whose read marks the entries may have made due. */
  readChats: Set<string>
}

/** Stores queue entries together with the new cursor. */
export async function applyEntries(
  transaction: WriteTransaction,
  account: Credentials,
  frame: Entries,
  nowMs: number,
  keyring?: EntryKeyring,
): Promise<AppliedEntries> {
  const arrivals: MessageKey[] = []
  const readChats = new Set<string>()
  // A duplicate moves a read mark, and an acceptance on another device makes one public.
  const tx = observePuts(transaction, (table, row) => {
    if (table === 'chats' && (row as ChatRow).needsReadMark) readChats.add((row as ChatRow).id)
  })
  const incarnation = Number(frame.incarnation)
  const storedCursor = await getMetadata(tx, 'cursor')
  const oldCursor = storedCursor?.incarnation === incarnation ? storedCursor : undefined
  const removedDeviceCursor = await getMetadata(tx, 'previousCursor')
  const alreadyStoredSeq =
    removedDeviceCursor?.incarnation === incarnation ? removedDeviceCursor.seq : 0
  let lastSeq = oldCursor?.seq ?? 0
  for (const { seq, envelope } of frame.entries) {
    if (seq <= lastSeq) continue
    lastSeq = Number(seq)
    if (lastSeq <= alreadyStoredSeq || !envelope) continue
    const position = { incarnation, seq: lastSeq }
    const isHistory = seq <= frame.historySeq
    await new EntryHandler(
      tx,
      account,
      envelope,
      position,
      nowMs,
      arrivals,
      isHistory,
      keyring,
    ).apply()
  }
  for (const range of frame.skipped) lastSeq = Math.max(lastSeq, Number(range.last))
  for (const gap of findGaps(frame, Math.max(oldCursor?.seq ?? 0, alreadyStoredSeq))) {
    const isJump = gap.last - gap.first >= JUMP_SEQS_MIN
    await markContactsStale(tx, isJump)
    setMetadata(tx, 'accountFetch', Math.random())
    await addGapNotice(tx, isJump, nowMs)
  }
  const cursor = { incarnation, seq: lastSeq }
  await storeCursor(tx, oldCursor, cursor)
  return { cursor, arrivals, readChats }
}

/**
 * Stores the cursor. If it jumped, also records the last seq before the jump, which the server
 * needs in order to rewind this device if a later restore discards the entries after the jump.
 */
export async function storeCursor(
  tx: WriteTransaction,
  oldCursor: Cursor | undefined,
  cursor: Cursor,
): Promise<void> {
  setMetadata(tx, 'cursor', cursor)
  if (!oldCursor || Math.abs(cursor.seq - oldCursor.seq) < JUMP_SEQS_MIN) return
  setMetadata(
    tx,
    'seqsBeforeGaps',
    [oldCursor.seq, ...((await getMetadata(tx, 'seqsBeforeGaps')) ?? [])].slice(0, JUMPS_MAX),
  )
}

/** Stores the server's contact entry for another user. */
export async function storeContact(
  tx: WriteTransaction,
  { user, name, isSubscribed, isPendingOut, isSubscriber, isPendingIn, isListed, groups }: Contact,
): Promise<void> {
  const { isStale: _, ...profile } = (await tx.get('profiles', user)) ?? { id: user, name: '' }
  const wasSubscriber = profile.isSubscriber !== undefined || groups.includes(PRESENCE_HIDDEN)
  tx.put('profiles', {
    ...profile,
    contactName: name,
    isContact: profile.isContact || isListed || undefined,
    isSubscribed,
    isPendingOut,
    isPendingIn,
    isSubscriber: isSubscriber || wasSubscriber ? isSubscriber : undefined,
  })
  if (isListed) await fetchIfNew(tx, user)
}

/**
 * Marks contacts as stale after a gap in the queue. A jump means that the server may have lost a
 * presence approval, so `isSubscriber` is unset. Otherwise the lost approval would look as if the
 * user had revoked it.
 */
async function markContactsStale(tx: WriteTransaction, isJump: boolean): Promise<void> {
  for (const profile of await tx.scan('profiles')) {
    if (profile.isSubscribed !== undefined)
      tx.put('profiles', {
        ...profile,
        isStale: true,
        isSubscriber: isJump && profile.isSubscriber ? undefined : profile.isSubscriber,
      })
  }
}

/** Applies one queue entry to the store. */
class EntryHandler {
  readonly #isOwn: boolean
  readonly #timestampMs: number
  readonly #isEncrypted: boolean

  constructor(
    private readonly tx: WriteTransaction,
    private readonly account: Credentials,
    private readonly envelope: Envelope,
    private readonly queuePosition: Cursor,
    private readonly nowMs: number,
    private readonly arrivals: MessageKey[],
    /** Whether other devices had received the entry before this device was added. */
    private readonly isHistory: boolean,
    private readonly keyring?: EntryKeyring,
  ) {
    this.#isOwn = envelope.from === account.user
    this.#isEncrypted = envelope.kind === Kind.ENCRYPTED && !envelope.isRedacted
    // The sender controls the timestamp, so do not allow it to be in the future.
    this.#timestampMs = Math.min(Number(envelope.sentAtMs) || nowMs, nowMs)
  }

  async apply(): Promise<void> {
    const { kind, group, to, from, device, messageRef } = this.envelope
    // A message to oneself is also delivered to the device that sent it.
    if (this.#isOwn && device === this.account.device) return
    if (needsConsent(group)) await this.#observeGroup(group)
    if (kind === Kind.NOTICE) return this.#handleNotice()
    if (!this.isHistory && isHistorySignal(this.envelope, this.account.user))
      return this.#storeHistorySignal(device, new Uint8Array(this.envelope.body))
    const chat = group || to || from
    if (chat && messageRef) await this.#handleMessage(chat, fromWire(messageRef))
  }

  /** Records the incarnation of the group that the entry comes from. */
  async #observeGroup(id: string): Promise<void> {
    const incarnation = Number(this.envelope.messageRef?.incarnation ?? 0)
    const chat = await getOrCreateChat(this.tx, id)
    if (!incarnation || chat.incarnation === incarnation) return
    const recreatedAt = chat.incarnation && chat.localIdMax
    this.tx.put('chats', { ...chat, incarnation, recreatedAt })
  }

  #storeHistorySignal(device: number, body?: Uint8Array): void {
    this.tx.put('historySignals', { seq: this.queuePosition.seq, device, body })
  }

  async #handleMessage(chat: string, messageRef: Cursor): Promise<void> {
    const canDecrypt = this.#isEncrypted && canEncrypt(this.account, chat)
    const { plaintext, targetId } =
      (canDecrypt && (await this.keyring?.decrypt(this.tx, chat, this.envelope))) || {}
    if (this.#isEncrypted && !plaintext) {
      // History was encrypted for the devices that the user had at the time.
      if (this.isHistory) return
      await recordUnreadable(this.tx, this.queuePosition)
      if (await this.#needsEditPlaceholder(chat))
        return this.#append(chat, messageRef, { type: 'undecryptable' }, undefined)
    }
    const message = plaintext ?? this.envelope
    if (
      message.kind === Kind.DATA &&
      message.id.startsWith(CALL_SIGNAL_PREFIX) &&
      !message.relatesTo
    )
      return handleSignal(this.tx, this.account, chat, message, this.#isEncrypted, this.nowMs)
    const by = this.envelope.isModeration && !plaintext ? MODERATOR : this.envelope.from
    const meaning = meaningOf(message)
    switch (meaning.type) {
      case 'post': {
        const content = toContent(meaning.body)
        const replyTo = meaning.replyTo && { ...meaning.replyTo, id: targetId }
        return content && this.#append(chat, messageRef, content, replyTo)
      }
      case 'revision': {
        const { target, text } = meaning
        const version = { seq: messageRef.seq, sentAtMs: Number(this.envelope.sentAtMs) }
        const meant = plaintext && { target: { author: target.author, id: targetId } }
        const revision = { relation: target.relation, by, text, version, ...meant }
        const { user } = this.account
        const ownerSinceMs = Number(this.envelope.ownerSinceMs)
        const stored = ownerSinceMs ? await findReferenced(this.tx, chat, user, target) : undefined
        // The sender is a later owner of the author's id.
        if (stored?.author === by && (stored.sentAtMs ?? Infinity) < ownerSinceMs) return
        return handleRevision(this.tx, chat, user, target, revision)
      }
      case 'superseded':
        return
    }
  }

  /**
   * Whether this unreadable entry is an edit, whose placeholder shows that a text is outdated. That
   * is not needed if the target is itself a placeholder.
   */
  async #needsEditPlaceholder(chat: string): Promise<boolean> {
    const { relatesTo, isHidden } = this.envelope
    if (isHidden || relatesTo?.relation !== Relation.EDIT || !relatesTo.messageRef) return false
    const edit = { author: relatesTo.author, messageRef: fromWire(relatesTo.messageRef) }
    const target = await findReferenced(this.tx, chat, this.account.user, edit)
    return target?.content.type !== 'undecryptable'
  }

  async #append(
    id: string,
    messageRef: Cursor,
    content: Content,
    relatesTo: RelatesTo | undefined,
  ): Promise<void> {
    const { tx, envelope } = this
    const chat = await getOrCreateChat(tx, id)
    const dedupKey = {
      sentAtMs: Number(envelope.sentAtMs),
      chat: id,
      author: envelope.from,
      device: envelope.device,
      id: envelope.id,
    }
    // The server can make a sender resend an encrypted message at any time, and with another time.
    const permanentKey = { ...dedupKey, sentAtMs: Number.MAX_SAFE_INTEGER }
    const findDuplicate = (key: typeof dedupKey) =>
      tx.get(
        'dedup',
        PRIMARY_KEYS.dedup.map((name) => key[name]),
      )
    const duplicate =
      (await findDuplicate(dedupKey)) ??
      (await findDuplicate({ ...dedupKey, device: 0 })) ??
      (this.#isEncrypted ? await findDuplicate(permanentKey) : undefined)
    const remember = (localId: number): void => {
      tx.put('dedup', { ...dedupKey, localId })
      if (isAuthentic({ content, isEncrypted: this.#isEncrypted }))
        tx.put('dedup', { ...permanentKey, localId })
    }
    const reply = relatesTo && (await this.#quote(id, relatesTo))
    if (duplicate)
      return this.#handleDuplicate(chat, duplicate.localId, { content, reply }, messageRef)
    const stored = await findReferenced(tx, id, this.account.user, {
      author: envelope.from,
      messageRef,
    })
    // An archive can overtake the copy of a message that another device has just sent. The
    // server's history includes what was sent from this store before it signed in again.
    if (stored?.id === envelope.id && (stored.isImported || this.#isOwn))
      return remember(stored.localId)
    if (!this.#isOwn) await this.#requireConsent(chat)
    const message: MessageRow = {
      ...this.#buildMessage(chat, envelope.from, content),
      isOwn: this.#isOwn,
      messageRef,
      sentAtMs: dedupKey.sentAtMs,
    }
    remember(message.localId)
    if (hasCleared(chat, message)) {
      tx.put('chats', chat)
      // The server keeps a file until every device has declined or downloaded it.
      return deleteFile(tx, message)
    }
    if (reply) message.reply = reply
    await (this.#isOwn ? this.#recordCopy : this.#recordIncoming).call(
      this,
      chat,
      message,
      messageRef,
    )
    await fetchIfNew(tx, id)
    await maybeAutoDownload(tx, chat, message)
    appendMessage(tx, chat, message)
    await indexMessageRef(tx, message, messageRef)
    await handleInvitation(tx, this.account, message, envelope, this.nowMs)
  }

  async #quote(chat: string, relatesTo: RelatesTo): Promise<MessageRow['reply']> {
    const { author, messageRef, id } = relatesTo
    const quoted = await findReferenced(this.tx, chat, this.account.user, relatesTo)
    // Prefer the stored author, because the sender can name anyone in the reference.
    const reply =
      quoted && isQuoted(quoted, relatesTo, this.#isEncrypted)
        ? { author: quoted.author, localId: quoted.localId }
        : { author, messageRef }
    return id === undefined ? reply : { ...reply, id }
  }

  /** Records a message from another of the user's devices. The caller stores both arguments. */
  async #recordCopy(chat: ChatRow, message: MessageRow, messageRef: Cursor): Promise<void> {
    message.status = await resolveStatus(this.tx, message, messageRef, Status.ACCEPTED)
    // The device that wrote the message reports how far the user had read. History does not.
    if (this.isHistory) await applyReadElsewhere(this.tx, chat, this.queuePosition)
    chat.hasSentMessage = true
    chat.lastSentMs = Math.max(chat.lastSentMs ?? 0, message.sentAtMs ?? 0)
    await inferAcceptance(this.tx, chat)
  }

  /** Records a message from another user. The caller stores both arguments. */
  async #recordIncoming(chat: ChatRow, message: MessageRow, messageRef: Cursor): Promise<void> {
    const { tx, queuePosition } = this
    const { author, content, localId } = message
    if (isServiceAccount(author)) await updateProfile(tx, author, { hasReceivedMessage: true })
    await observeAuthor(tx, author, this.nowMs)
    if (content.type === 'file') chat.unreadBytes = (chat.unreadBytes ?? 0) + content.file.sizeBytes
    chat.lastIncoming = { queuePosition, messageRef }
    message.isUnread = true
    // Unmuting must not alert the user of this message.
    if (chat.state?.muted?.isSet) await updateAlerts(tx, chat.id, { alertedUpTo: localId })
    if (!this.isHistory) this.arrivals.push({ chat: chat.id, localId })
  }

  /**
   * Turns a chat that a stranger starts, or a previously unseen group, into a message request. A
   * device that did not see the user join cannot tell from the queue whether the user has accepted
   * the group; `ListGroups` reports that.
   */
  async #requireConsent(chat: ChatRow): Promise<void> {
    if (needsConsent(chat.id) && chat.localIdMax === undefined) chat.isMessageRequest ??= true
    const isFirst = !isGroup(chat.id) && !chat.lastIncoming && !chat.hasSentMessage
    if (isFirst && (await this.#isStranger(chat.id))) chat.isMessageRequest = true
  }

  /**
   * Handles a message that was redelivered after a restore. The stored message is updated to the
   * new ref. The old ref stays in the index, so existing references still resolve.
   */
  async #handleDuplicate(
    chat: ChatRow,
    localId: number,
    copy: Pick<MessageRow, 'content' | 'reply'>,
    messageRef: Cursor,
  ): Promise<void> {
    const { tx, queuePosition } = this
    const storedMessage = await tx.get('messages', [chat.id, localId])
    if (!this.#isOwn && chat.lastIncoming) {
      const wasRead = covers(
        chat.readPosition?.queuePosition ?? START,
        chat.lastIncoming.queuePosition,
      )
      chat.lastIncoming = { queuePosition, messageRef }
      if (wasRead) Object.assign(chat, { readPosition: chat.lastIncoming, needsReadMark: true })
      tx.put('chats', chat)
    }
    // A message that was deleted locally stays deleted.
    if (storedMessage?.id !== this.envelope.id) return
    const resent = { ...copy, isEncrypted: this.#isEncrypted }
    // The server cannot move a message with a copy that it has made up. A deletion may still refer
    // to that copy's ref.
    const isGenuine = isAuthentic(resent) || !isAuthentic(storedMessage)
    const filled = fillPlaceholder(storedMessage, resent)
    const message: MessageRow = {
      ...filled,
      messageRef,
      queuePosition,
      ...(isGenuine && {
        order: toOrder(chat.id, messageRef, this.envelope.order),
        content: await applyReupload(tx, filled, copy.content),
      }),
    }
    if (this.#isOwn && storedMessage.messageRef?.seq !== messageRef.seq) {
      const status = storedMessage.status?.type === 'expired' ? undefined : storedMessage.status
      Object.assign(message, {
        status: await resolveStatus(tx, { ...message, status }, messageRef, Status.ACCEPTED),
        isStatusUnknown: undefined,
      })
    }
    if (message.content !== storedMessage.content) await maybeAutoDownload(tx, chat, message)
    tx.put('messages', message)
    await indexMessageRef(tx, message, messageRef)
  }

  /**
   * Whether the user has not yet agreed to receive messages from `id`. Service accounts do not need
   * consent.
   */
  async #isStranger(id: string): Promise<boolean> {
    const profile = await this.tx.get('profiles', id)
    return (
      !isServiceAccount(id) &&
      !(await this.tx.get('chats', id))?.state?.accepted &&
      !profile?.isContact &&
      !profile?.isSubscribed &&
      !profile?.isPendingOut
    )
  }

  async #handleNotice(): Promise<void> {
    const notice = tryDecode(NoticeSchema, this.envelope.body)?.notice
    // The device has fetched the account's current state when it signed in.
    if (this.isHistory && !CHAT_NOTICES.includes(notice?.case)) return
    const changesLists = ['contactChanged', 'blockChanged', 'groupChanged'].includes(
      `${notice?.case}`,
    )
    if (changesLists && (await getMetadata(this.tx, 'accountFetch')) !== undefined)
      setMetadata(this.tx, 'accountFetch', Math.random())
    switch (notice?.case) {
      case 'chatsChanged':
        return applyStates(this.tx, notice.value.chats)
      case 'contactChanged': {
        const { contact, action } = notice.value
        if (contact) await storeContact(this.tx, contact)
        // One of this user's devices has removed the contact.
        if (contact && !action && !contact.isListed)
          await updateProfile(this.tx, contact.user, { isContact: false })
        return
      }
      case 'groupChanged':
        await this.#handleGroupChange(notice.value)
        return this.keyring?.applyMembers(this.tx, notice.value.group)
      case 'undelivered':
        return handleUndelivered(this.tx, notice.value)
      case 'read':
        return handleReadNotice(this.tx, notice.value)
      case 'deviceAdded':
      case 'deviceRemoved':
        return this.#handleAccountChange(notice.case, notice.value)
      case 'lockChanged':
        return this.#handleAccountChange(
          notice.value.isSet ? 'lockSet' : 'lockRemoved',
          notice.value,
        )
      case 'blockChanged':
        return updateProfile(this.tx, notice.value.user, { isBlocked: notice.value.blocked })
      case 'keysChanged':
        return this.keyring?.applyOwnKeys(this.tx, notice.value, this.queuePosition.seq)
      case 'serviceEvent':
      case undefined:
        return
    }
  }

  async #handleGroupChange(notice: GroupNotice): Promise<void> {
    const { group, by, added, removed } = notice
    const { tx, envelope } = this
    const me = this.account.user
    const chat = await getOrCreateChat(tx, group)
    const isNewMember = added.includes(me) && (chat.localIdMax === undefined || chat.hasLeft)
    const wasAccepted = this.isHistory && chat.isMessageRequest === false
    if (isNewMember && by !== me && !wasAccepted) {
      // Declining an invitation archives the chat.
      if (chat.hasLeft)
        await changeState(tx, chat, { archived: { isSet: false, changedMs: this.#timestampMs } })
      if (await this.#isStranger(by)) Object.assign(chat, { isMessageRequest: true, addedBy: by })
      // A contact re-added the user to a group that the user had left or declined.
      else if (chat.hasLeft) Object.assign(chat, { isMessageRequest: false, addedBy: undefined })
    }
    if (!isNewMember && by !== me) await this.#requireConsent(chat)
    const noticeRef = envelope.messageRef && fromWire(envelope.messageRef)
    await applyGroupNotice(tx, chat, notice, me, Number(envelope.sentAtMs) || this.nowMs)
    if (noticeRef && removed.length > 0) recordLastRemoval(chat, noticeRef)
    const message = { ...this.#buildMessage(chat, by, toGroupChange(notice)), noticeRef }
    const refKey = noticeRef && [group, NOTICE_SIDE, noticeRef.incarnation, noticeRef.seq]
    const localId = refKey && (await tx.get('messageRefs', refKey))?.localId
    if (hasCleared(chat, message) || (await tx.get('messages', [group, localId ?? 0]))?.isImported)
      return tx.put('chats', chat)
    if (noticeRef)
      tx.put('messageRefs', {
        chat: group,
        side: NOTICE_SIDE,
        ...noticeRef,
        localId: message.localId,
      })
    appendMessage(tx, chat, message)
  }

  async #handleAccountChange(
    change: AccountChange,
    { device, name }: { device: number; name: string },
  ): Promise<void> {
    if (change === 'deviceAdded' && device === this.account.device) return
    if (change === 'deviceRemoved' && (await hasHistoryWork(this.tx)))
      this.#storeHistorySignal(device)
    await addSystemNotice(this.tx, { type: 'accountChanged', change, device: name }, this.nowMs, {
      timestampMs: this.#timestampMs,
      queuePosition: this.queuePosition,
      isUnread: device !== this.account.device,
    })
  }

  /** The caller stores `chat`. */
  #buildMessage(chat: ChatRow, author: string, content: Content): MessageRow {
    const { id, messageRef, order } = this.envelope
    return {
      chat: chat.id,
      localId: nextLocalId(chat, this.nowMs),
      id,
      author,
      isOwn: false,
      timestampMs: this.#timestampMs,
      content,
      queuePosition: this.queuePosition,
      order: messageRef && toOrder(chat.id, fromWire(messageRef), order),
      ...(this.isHistory && { isImported: true }),
      ...(this.#isEncrypted && { isEncrypted: true }),
    }
  }
}

/** Stores a new message and its chat. */
export function appendMessage(tx: WriteTransaction, chat: ChatRow, message: MessageRow): void {
  tx.put('messages', message)
  // The sender controls the timestamp and must not be able to move the chat down the list.
  tx.put('chats', { ...chat, timestampMs: Math.max(chat.timestampMs, message.timestampMs) })
}

/**
 * Returns the skipped ranges above `afterSeq` that this device should have received. Ranges that
 * held only copies of this device's own messages or short-lived messages are ignored.
 */
function findGaps(frame: Entries, afterSeq: number): Entries['skipped'] {
  const { skipped, own, areGapsShortLived } = frame
  if (areGapsShortLived) return []
  return skipped.filter(
    ({ first, last }) => last > afterSeq && !own.some((range) => range.first === first),
  )
}

/** Adds a gap notice. Consecutive gaps are merged until the user has seen the notice. */
async function addGapNotice(
  tx: WriteTransaction,
  isRollback: boolean,
  nowMs: number,
): Promise<void> {
  const { localIdMax = 0 } = await getOrCreateChat(tx, SYSTEM_CHAT)
  const { content, isUnread } = (await tx.get('messages', [SYSTEM_CHAT, localIdMax])) ?? {}
  if (isUnread && content?.type === 'gap' && Boolean(content.isRollback) === isRollback) return
  await addSystemNotice(tx, { type: 'gap', isRollback }, nowMs)
}

/** Adds a notice to the system chat. It is unread unless `fields` says otherwise. */
export async function addSystemNotice(
  tx: WriteTransaction,
  content: Content,
  nowMs: number,
  fields: Partial<MessageRow> = {},
): Promise<void> {
  const chat = await getOrCreateChat(tx, SYSTEM_CHAT)
  const localId = nextLocalId(chat, nowMs)
  if (fields.queuePosition) chat.lastIncoming = { queuePosition: fields.queuePosition }
  const key = { chat: chat.id, localId, id: `notice-${localId}` }
  const notice = { ...key, author: '', isOwn: false, timestampMs: nowMs, content, isUnread: true }
  appendMessage(tx, chat, { ...notice, ...fields })
}

async function handleUndelivered(
  tx: WriteTransaction,
  { group, id, members }: UndeliveredNotice,
): Promise<void> {
  let remaining = UNDELIVERED_SCAN_MAX
  for await (const message of newestFirst(tx, group)) {
    if (remaining-- === 0) return
    if (!message.isOwn || message.id !== id) continue
    const notDeliveredTo = [...new Set([...(message.notDeliveredTo ?? []), ...members])]
    return tx.put('messages', { ...message, notDeliveredTo })
  }
}

/** Handles a read mark from another of the user's devices. */
async function handleReadNotice(
  tx: WriteTransaction,
  { from, upTo, isPrivate }: ReadNotice,
): Promise<void> {
  if (!upTo) return
  const chat = await getOrCreateChat(tx, from || SYSTEM_CHAT)
  const position = fromWire(upTo)
  await applyReadElsewhere(tx, chat, position)
  // Another device tells the sender only after the user has accepted the chat.
  if (!isPrivate) await inferAcceptance(tx, chat)
  const isReported = !isPrivate || chat.isMessageRequest || !from || chat.hasLeft
  if (isReported && covers(position, chat.readPosition?.queuePosition ?? START))
    chat.needsReadMark = false
  tx.put('chats', chat)
}
