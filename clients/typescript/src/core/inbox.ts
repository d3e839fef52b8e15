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
  Status,
  type UndeliveredNotice,
} from '../gen/roost/v1/messaging_pb.js'
import { toContent, tryDecode } from './body.js'
import { applyStates, changeState, hasCleared, INFERRED_ACCEPTANCE } from './chat_state.js'
import { meaningOf } from './content.js'
import { hasHistoryWork, isHistorySignal } from './history_state.js'
import {
  findReferenced,
  getOrCreateChat,
  handleRevision,
  indexMessageRef,
  newestFirst,
  nextSortKey,
} from './messages.js'
import { markAmbiguousNames } from './names.js'
import { resolveStatus } from './receipts.js'
import { JUMP_SEQS_MIN, MODERATOR } from './revisions.js'
import { type Cursor, covers, fromWire } from './session.js'
import {
  type Account,
  type AccountChange,
  type Chat,
  type Content,
  type GroupChange,
  getMetadata,
  isGroup,
  isServiceAccount,
  type Message,
  NOTICE_SIDE,
  needsConsent,
  PRESENCE_HIDDEN,
  PRIMARY_KEYS,
  type RelatesTo,
  SYSTEM_CHAT,
  setMetadata,
  updateProfile,
  type WriteTransaction,
} from './store.js'
import { applyReupload, deleteFile, maybeAutoDownload } from './transfer_state.js'

/**
 * Maximum number of messages to scan for the one that an undelivered notice refers to. The notice
 * arrives right after that message, so the message is recent. The limit is needed because a notice
 * about a reaction does not match any stored message.
 */
const UNDELIVERED_SCAN_MAX = 2_000
/** Maximum length of `Send.excluded`. */
const REMOVALS_MAX = 1_024
/** Maximum number of jumps that a device remembers. */
const JUMPS_MAX = 16
/**
 * A new message triggers a refetch of its author's profile if the cached one is older than this.
 */
const AUTHOR_PROFILE_AGE_MAX_MS = 60_000
/** The notices that concern a chat rather than the account. */
const CHAT_NOTICES: Notice['notice']['case'][] = [
  'groupChanged',
  'undelivered',
  'read',
  'chatsChanged',
]

export interface AppliedEntries {
  cursor: Cursor
  /** Ids of the chats that changed. */
  chats: string[]
  /** Chats whose read mark must be resent because messages were redelivered. */
  staleReadMarks: Set<string>
}

/** Stores queue entries together with the new cursor. */
export async function applyEntries(
  tx: WriteTransaction,
  account: Account,
  frame: Entries,
  nowMs: number,
): Promise<AppliedEntries> {
  const chats: string[] = []
  const staleReadMarks = new Set<string>()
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
    if (lastSeq <= alreadyStoredSeq) continue
    const chat =
      envelope &&
      (await new EntryHandler(
        tx,
        account,
        envelope,
        { incarnation, seq: lastSeq },
        nowMs,
        staleReadMarks,
        seq <= frame.historySeq,
      ).apply())
    chats.push(...[chat ?? []].flat())
  }
  for (const range of frame.skipped) lastSeq = Math.max(lastSeq, Number(range.last))
  for (const gap of findGaps(frame, Math.max(oldCursor?.seq ?? 0, alreadyStoredSeq))) {
    const isJump = gap.last - gap.first >= JUMP_SEQS_MIN
    await markContactsStale(tx, isJump)
    setMetadata(tx, 'accountFetch', Math.random())
    chats.push(await addGapNotice(tx, isJump, nowMs))
  }
  const cursor = { incarnation, seq: lastSeq }
  await storeCursor(tx, oldCursor, cursor)
  return { cursor, chats, staleReadMarks }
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

/** Stores the server's contact entry for another user, and returns that user's id. */
export async function storeContact(
  tx: WriteTransaction,
  { user, name, isSubscribed, isPendingOut, isSubscriber, isPendingIn, isListed, groups }: Contact,
): Promise<string> {
  const { isStale: _, ...profile } = (await tx.get('profiles', user)) ?? {
    id: user,
    name: '',
    fetchedAtMs: 0,
  }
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
  return user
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

/** Applies one queue entry to the store. Methods return the id of the chat that changed. */
class EntryHandler {
  readonly #isOwn: boolean
  readonly #timestampMs: number

  constructor(
    private readonly tx: WriteTransaction,
    private readonly account: Account,
    private readonly envelope: Envelope,
    private readonly queuePosition: Cursor,
    private readonly nowMs: number,
    private readonly staleReadMarks: Set<string>,
    /** Whether other devices had received the entry before this device was added. */
    private readonly isHistory: boolean,
  ) {
    this.#isOwn = envelope.from === account.user
    // The sender controls the timestamp, so do not allow it to be in the future.
    this.#timestampMs = Math.min(Number(envelope.sentAtMs) || nowMs, nowMs)
  }

  async apply(): Promise<string | string[] | undefined> {
    const { kind, group, to, from, device } = this.envelope
    // A message to oneself is also delivered to the device that sent it.
    if (this.#isOwn && device === this.account.device) return undefined
    if (needsConsent(group)) await this.#observeGroup(group)
    if (kind === Kind.NOTICE) return this.#handleNotice()
    if (!this.isHistory && isHistorySignal(this.envelope, this.account.user))
      return this.#storeHistorySignal(device, new Uint8Array(this.envelope.body))
    const chat = group || to || from
    const { messageRef } = this.envelope
    return chat && messageRef ? this.#handleMessage(chat, fromWire(messageRef)) : undefined
  }

  /** Records the incarnation of the group that the entry comes from. */
  async #observeGroup(id: string): Promise<void> {
    const incarnation = Number(this.envelope.messageRef?.incarnation ?? 0)
    const chat = await getOrCreateChat(this.tx, id, this.nowMs)
    if (!incarnation || chat.incarnation === incarnation) return
    const recreatedAt = chat.incarnation && nextSortKey(chat, 0)
    this.tx.put('chats', { ...chat, incarnation, recreatedAt })
  }

  #storeHistorySignal(device: number, body?: Uint8Array): undefined {
    this.tx.put('historySignals', { seq: this.queuePosition.seq, device, body })
  }

  async #handleMessage(chat: string, messageRef: Cursor): Promise<string | undefined> {
    const by = this.envelope.isModeration ? MODERATOR : this.envelope.from
    const meaning = meaningOf(this.envelope)
    switch (meaning.type) {
      case 'post': {
        const content = toContent(meaning.body, by)
        return content && this.#append(chat, messageRef, content, meaning.replyTo)
      }
      case 'revision': {
        const { target, text } = meaning
        const version = { seq: messageRef.seq, sentAtMs: Number(this.envelope.sentAtMs) }
        const revision = { relation: target.relation, by, text, version }
        const { user } = this.account
        const ownerSinceMs = Number(this.envelope.ownerSinceMs)
        const message = ownerSinceMs ? await findReferenced(this.tx, chat, user, target) : undefined
        // The sender is a later owner of the author's id.
        if (message?.author === by && (message.sentAtMs ?? Infinity) < ownerSinceMs)
          return undefined
        await handleRevision(this.tx, chat, user, target, revision)
        return chat
      }
      case 'superseded':
        return undefined
    }
  }

  async #append(
    id: string,
    messageRef: Cursor,
    content: Content,
    relatesTo: RelatesTo | undefined,
  ): Promise<string> {
    const { tx, envelope, queuePosition } = this
    const chat = await getOrCreateChat(tx, id, this.nowMs)
    const dedupKey = {
      sentAtMs: Number(envelope.sentAtMs),
      chat: id,
      author: envelope.from,
      device: envelope.device,
      id: envelope.id,
    }
    const findDuplicate = (key: typeof dedupKey) =>
      tx.get(
        'dedup',
        PRIMARY_KEYS.dedup.map((name) => key[name]),
      )
    const duplicate =
      (await findDuplicate(dedupKey)) ?? (await findDuplicate({ ...dedupKey, device: 0 }))
    if (duplicate) return this.#handleDuplicate(chat, duplicate.sortKey, content, messageRef)
    const stored = await findReferenced(tx, id, this.account.user, {
      author: envelope.from,
      messageRef,
    })
    // An archive can overtake the copy of a message that another device has just sent. The
    // server's history includes what was sent from this store before it signed in again.
    if (stored?.id === envelope.id && (stored.isImported || this.#isOwn)) {
      tx.put('dedup', { ...dedupKey, sortKey: stored.sortKey })
      return id
    }
    const message: Message = {
      ...this.#buildMessage(chat, envelope.from, content),
      isOwn: this.#isOwn,
      messageRef,
      queuePosition,
      sentAtMs: dedupKey.sentAtMs,
    }
    if (this.isHistory) message.isImported = true
    tx.put('dedup', { ...dedupKey, sortKey: message.sortKey })
    if (hasCleared(chat, message)) {
      tx.put('chats', { ...chat, lastRevisionKey: message.sortKey })
      // The server keeps a file until every device has declined or downloaded it.
      return deleteFile(tx, message).then(() => id)
    }
    if (relatesTo) {
      const quotedMessage = await findReferenced(tx, id, this.account.user, relatesTo)
      // Prefer the stored author, because the sender can name anyone in the reference.
      message.reply = quotedMessage
        ? { author: quotedMessage.author, sortKey: quotedMessage.sortKey }
        : { author: relatesTo.author, messageRef: relatesTo.messageRef }
    }
    if (this.#isOwn) {
      message.status = await resolveStatus(tx, message, messageRef, Status.ACCEPTED)
      // The device that wrote the message reports how far the user had read. History does not.
      if (this.isHistory) chat.unread = 0
      Object.assign(chat, { isMessageRequest: false, hasSentMessage: true })
      chat.lastSentMs = Math.max(chat.lastSentMs ?? 0, dedupKey.sentAtMs)
      if (!isGroup(id)) await changeState(tx, chat, INFERRED_ACCEPTANCE)
    } else {
      if (
        !isGroup(id) &&
        !chat.lastIncoming &&
        !chat.hasSentMessage &&
        (await this.#isStranger(id))
      )
        chat.isMessageRequest = true
      requireConsent(chat)
      if (isServiceAccount(envelope.from))
        await updateProfile(tx, envelope.from, { hasReceivedMessage: true })
      await this.#expireProfile(envelope.from)
      chat.unreadBytes =
        (chat.unread > 0 ? (chat.unreadBytes ?? 0) : 0) +
        (content.type === 'file' ? content.file.sizeBytes : 0)
      chat.unread += 1
      chat.lastIncoming = { sortKey: message.sortKey, queuePosition, messageRef }
    }
    await maybeAutoDownload(tx, chat, message)
    appendMessage(tx, chat, message)
    await indexMessageRef(tx, message, messageRef)
    return id
  }

  /**
   * Handles a message that was redelivered after a restore. The stored message is updated to the
   * new ref. The old ref stays in the index, so existing references still resolve.
   */
  async #handleDuplicate(
    chat: Chat,
    sortKey: number,
    content: Content,
    messageRef: Cursor,
  ): Promise<string> {
    const { tx, queuePosition } = this
    const storedMessage = await tx.get('messages', [chat.id, sortKey])
    if (!this.#isOwn && chat.lastIncoming) {
      tx.put('chats', {
        ...chat,
        lastIncoming: { ...chat.lastIncoming, queuePosition, messageRef },
        readUpTo: undefined,
      })
      this.staleReadMarks.add(chat.id)
    }
    // A message that was deleted locally stays deleted.
    if (storedMessage?.id !== this.envelope.id) return chat.id
    const message: Message = {
      ...storedMessage,
      messageRef,
      queuePosition,
      content: await applyReupload(tx, storedMessage, content),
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
    return chat.id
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

  async #expireProfile(id: string): Promise<void> {
    const profile = await this.tx.get('profiles', id)
    if (profile?.fetchedAtMs && this.nowMs - profile.fetchedAtMs > AUTHOR_PROFILE_AGE_MAX_MS)
      this.tx.put('profiles', { ...profile, fetchedAtMs: 0 })
  }

  async #handleNotice(): Promise<string | string[] | undefined> {
    const notice = tryDecode(NoticeSchema, this.envelope.body)?.notice
    // The device has fetched the account's current state when it signed in.
    if (this.isHistory && !CHAT_NOTICES.includes(notice?.case)) return undefined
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
        const user = contact && (await storeContact(this.tx, contact))
        // One of this user's devices has removed the contact.
        if (user && !action && !contact.isListed)
          await updateProfile(this.tx, user, { isContact: false })
        if (contact?.name) await markAmbiguousNames(this.tx)
        return user
      }
      case 'groupChanged':
        return this.#handleGroupChange(notice.value)
      case 'undelivered':
        return handleUndelivered(this.tx, notice.value)
      case 'read':
        return handleReadOnOtherDevice(this.tx, notice.value)
      case 'deviceAdded':
      case 'deviceRemoved':
        return this.#handleAccountChange(
          notice.case === 'deviceAdded' ? 'device-added' : 'device-removed',
          notice.value,
        )
      case 'lockChanged':
        return this.#handleAccountChange(
          notice.value.isSet ? 'lock-set' : 'lock-removed',
          notice.value,
        )
      case 'blockChanged':
        await updateProfile(this.tx, notice.value.user, { isBlocked: notice.value.blocked })
        return notice.value.user
      case 'serviceEvent':
      case undefined:
        return undefined
    }
  }

  async #handleGroupChange(notice: GroupNotice): Promise<string> {
    const { group, by, added, removed, name, onlyAdminsPost } = notice
    const { tx, account } = this
    const chat = await getOrCreateChat(tx, group, this.nowMs)
    // Mark the cached profile as outdated, so that the avatar is refetched.
    if (name)
      tx.put('profiles', { ...(await tx.get('profiles', group)), id: group, name, fetchedAtMs: 0 })
    const isNewMember =
      added.includes(account.user) && (chat.lastSortKey === undefined || chat.hasLeft)
    const wasAccepted = this.isHistory && chat.isMessageRequest === false
    if (isNewMember && by !== account.user && !wasAccepted) {
      // Declining an invitation archives the chat.
      if (chat.hasLeft)
        await changeState(tx, chat, { archived: { isSet: false, changedMs: this.#timestampMs } })
      if (await this.#isStranger(by)) Object.assign(chat, { isMessageRequest: true, addedBy: by })
      // A contact re-added the user to a group that the user had left or declined.
      else if (chat.hasLeft) Object.assign(chat, { isMessageRequest: false, addedBy: undefined })
    }
    if (!isNewMember && by !== account.user) requireConsent(chat)
    chat.hasLeft = removed.includes(account.user) || (chat.hasLeft && !added.includes(account.user))
    const postingRuleChanged = onlyAdminsPost !== Boolean(chat.onlyAdminsPost)
    const change: GroupChange = { by, added, removed, name: changedName(notice) }
    if (notice.muteEndsMs !== undefined) change.muteEndsMs = Number(notice.muteEndsMs)
    if (postingRuleChanged) change.onlyAdminsPost = chat.onlyAdminsPost = onlyAdminsPost
    const noticePosition = this.queuePosition
    const message = { ...this.#buildMessage(chat, by, { type: 'group', change }), noticePosition }
    const { sortKey } = message
    const removedAtMs = Number(this.envelope.sentAtMs) || this.nowMs
    let removals = chat.removals?.filter(({ user }) => !added.includes(user)) ?? []
    for (const user of removed.filter((user) => user !== by && user !== account.user)) {
      // An earlier removal that a restore has undone still counts.
      const earlier = removals.find((removal) => removal.user === user)
      removals = removals.filter((removal) => removal !== earlier)
      removals.push({ user, removedAtMs, sortKey: earlier?.sortKey ?? sortKey })
    }
    if (chat.removals || removals.length > 0) chat.removals = removals.slice(-REMOVALS_MAX)
    const { incarnation, seq } = noticePosition
    const imported = await tx.get('messageRefs', [group, NOTICE_SIDE, incarnation, seq])
    const stored = await tx.get('messages', [group, imported?.sortKey ?? 0])
    if (hasCleared(chat, message) || (stored?.isImported && stored.id === message.id)) {
      tx.put('chats', chat)
      return group
    }
    tx.put('messageRefs', { chat: group, side: NOTICE_SIDE, ...noticePosition, sortKey })
    return appendMessage(tx, chat, message)
  }

  async #handleAccountChange(
    type: AccountChange['type'],
    { device, name }: { device: number; name: string },
  ): Promise<string | undefined> {
    if (type === 'device-added' && device === this.account.device) return undefined
    if (type === 'device-removed' && (await hasHistoryWork(this.tx)))
      this.#storeHistorySignal(device)
    const chat = await getOrCreateChat(this.tx, SYSTEM_CHAT, this.nowMs)
    if (device !== this.account.device) chat.unread += 1
    return appendMessage(
      this.tx,
      chat,
      this.#buildMessage(chat, '', { type: 'account', change: { type, device: name } }),
    )
  }

  #buildMessage(chat: Chat, author: string, content: Content): Message {
    const sortKey = nextSortKey(chat, this.nowMs)
    return {
      chat: chat.id,
      sortKey,
      id: this.envelope.id,
      author,
      isOwn: false,
      timestampMs: this.#timestampMs,
      content,
    }
  }
}

/**
 * Turns a previously unseen group into a message request. A device that did not see the user join
 * cannot tell from the queue whether the user has accepted the group; `listGroups` reports that.
 */
function requireConsent(chat: Chat): void {
  if (needsConsent(chat.id) && chat.lastSortKey === undefined) chat.isMessageRequest ??= true
}

/** Stores a message as the latest in its chat. */
function appendMessage(tx: WriteTransaction, chat: Chat, message: Message): string {
  tx.put('messages', message)
  // The sender controls the timestamp and must not be able to move the chat down the list.
  const timestampMs =
    chat.lastSortKey === undefined
      ? message.timestampMs
      : Math.max(chat.timestampMs, message.timestampMs)
  tx.put('chats', { ...chat, lastSortKey: message.sortKey, timestampMs })
  return chat.id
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
): Promise<string> {
  const chat = await getOrCreateChat(tx, SYSTEM_CHAT, nowMs)
  const last = await tx.get('messages', [chat.id, chat.lastSortKey ?? 0])
  if (
    chat.unread > 0 &&
    last?.content.type === 'gap' &&
    Boolean(last.content.isRollback) === isRollback
  )
    return chat.id
  const sortKey = nextSortKey(chat, nowMs)
  const gap: Message = {
    chat: chat.id,
    sortKey,
    id: `gap-${sortKey}`,
    author: '',
    isOwn: false,
    timestampMs: nowMs,
    content: { type: 'gap', isRollback },
  }
  return appendMessage(tx, { ...chat, unread: chat.unread + 1 }, gap)
}

/**
 * Adds a notice that messages received by other devices while this one was signed out are missing
 * here.
 */
export async function addSignInNotice(tx: WriteTransaction, nowMs: number): Promise<void> {
  const chat = await getOrCreateChat(tx, SYSTEM_CHAT, nowMs)
  const sortKey = nextSortKey(chat, nowMs)
  const content: Content = { type: 'account', change: { type: 'signed-in-again', device: '' } }
  appendMessage(
    tx,
    { ...chat, unread: chat.unread + 1 },
    {
      chat: chat.id,
      sortKey,
      id: `sign-in-${sortKey}`,
      author: '',
      isOwn: false,
      timestampMs: nowMs,
      content,
    },
  )
}

async function handleUndelivered(
  tx: WriteTransaction,
  { group, id, members }: UndeliveredNotice,
): Promise<string | undefined> {
  let remaining = UNDELIVERED_SCAN_MAX
  for await (const message of newestFirst(tx, group)) {
    if (remaining-- === 0) break
    if (!message.isOwn || message.id !== id) continue
    tx.put('messages', {
      ...message,
      notDeliveredTo: [...new Set([...(message.notDeliveredTo ?? []), ...members])],
    })
    return group
  }
  return undefined
}

/**
 * Handles a read mark from another of the user's devices. Only messages after that position stay
 * unread, and this device does not need to report the earlier ones as read.
 */
async function handleReadOnOtherDevice(
  tx: WriteTransaction,
  { from, upTo }: ReadNotice,
): Promise<string | undefined> {
  const chat = await tx.get('chats', from)
  if (!chat || !upTo) return undefined
  const readPosition = fromWire(upTo)
  let unread = 0
  for await (const { queuePosition, isOwn } of newestFirst(tx, from)) {
    if (unread === chat.unread || (queuePosition && covers(readPosition, queuePosition))) break
    if (queuePosition && !isOwn) unread += 1
  }
  // Another device marks a chat as read only after the user has accepted it.
  if (!isGroup(from)) await changeState(tx, chat, INFERRED_ACCEPTANCE)
  chat.isMessageRequest &&= false
  tx.put('chats', {
    ...chat,
    unread,
    readUpTo:
      chat.lastIncoming && covers(readPosition, chat.lastIncoming.queuePosition)
        ? chat.lastIncoming.sortKey
        : chat.readUpTo,
  })
  return from
}

/** Returns the group's name if the notice does not change the members, roles or avatar. */
function changedName(notice: GroupNotice): string | undefined {
  const isRename = notice.added.length + notice.removed.length + notice.roles.length === 0
  return isRename && !notice.hasNewAvatar && notice.muteEndsMs === undefined
    ? notice.name
    : undefined
}
