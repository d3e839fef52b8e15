/**
 * The entries of the queue, as rows: messages, copies of what other devices have sent, and notices.
 *
 * A frame is the work of one transaction, and applying the same frame again changes nothing.
 */

import {
  type Contact,
  type Entries,
  type Envelope,
  type GroupNotice,
  Kind,
  NoticeSchema,
  type ReadNotice,
  Relation,
  Status,
  type UndeliveredNotice,
} from '../gen/roost/v1/messaging_pb.js'
import { contentOf, decoded } from './body.js'
import { chatOf, newest, nextOrder, putPlace, refer, referred } from './chats.js'
import { expect, renewed } from './files.js'
import { covers, type Cursor, fromWire } from './session.js'
import {
  type About,
  type Account,
  type AccountChange,
  type Chat,
  type Content,
  isGroup,
  isService,
  type GroupChange,
  needsConsent,
  PRESENCE_HIDDEN,
  keep,
  KEYS,
  type Message,
  ROOST_CHAT,
  updatePerson,
  value,
  type Writer,
} from './store.js'
import { sentOf } from './ticks.js'

/** A notice about a message follows it at once, so the message is among the last ones. A notice about a reaction finds none. */
const NOTICED_MESSAGES_MAX = 2_000
/** A skipped range of more seqs is the leap after a recovery or a restoration. */
const LEAP_SEQS_MIN = 2n ** 31n
/** Maximum number of such leaps that a device remembers. */
const JUMPS_MAX = 16
/** A new message renews its author's name and picture if they are older than this. */
const AUTHOR_AGE_MAX_MS = 60_000

export interface Intake {
  cursor: Cursor
  /** The chats that have changed. */
  chats: string[]
  /** The chats that need their read mark again, because messages have come a second time. */
  unmarked: Set<string>
}

/** Stores entries of the queue with the new cursor. */
export async function takeEntries(rows: Writer, account: Account, frame: Entries, nowMs: number): Promise<Intake> {
  const chats: string[] = []
  const unmarked = new Set<string>()
  const incarnation = Number(frame.incarnation)
  const stored = await value(rows, 'cursor')
  const before = stored?.incarnation === incarnation ? stored : undefined
  const former = await value(rows, 'formerCursor')
  const storedSeq = former?.incarnation === incarnation ? former.seq : 0
  let last = before?.seq ?? 0
  for (const { seq, envelope } of frame.entries) {
    if (seq <= last) continue
    last = Number(seq)
    if (last <= storedSeq) continue
    const chat = envelope && (await new Arrival(rows, account, envelope, { incarnation, seq: last }, nowMs, unmarked).store())
    if (chat) chats.push(chat)
  }
  for (const range of frame.skipped) last = Math.max(last, Number(range.last))
  for (const gap of gapsOf(frame, Math.max(before?.seq ?? 0, storedSeq))) {
    const isLeap = gap.last - gap.first >= LEAP_SEQS_MIN
    await markContactsStale(rows, isLeap)
    chats.push(await showGap(rows, isLeap, nowMs))
  }
  const cursor = { incarnation, seq: last }
  await moveCursor(rows, before, cursor)
  return { cursor, chats, unmarked }
}

/** Stores the cursor. The server needs the seq before a jump if a restore discards the entries after it. */
export async function moveCursor(rows: Writer, before: Cursor | undefined, cursor: Cursor): Promise<void> {
  keep(rows, 'cursor', cursor)
  if (!before || Math.abs(cursor.seq - before.seq) < LEAP_SEQS_MIN) return
  keep(rows, 'beforeJumps', [before.seq, ...((await value(rows, 'beforeJumps')) ?? [])].slice(0, JUMPS_MAX))
}

/** Stores what the server knows about this user and another person. */
export async function keepContact(rows: Writer, { user, sees, asks, isSeen, isAsked, isListed, groups }: Contact): Promise<string> {
  const { isStale: _, ...person } = (await rows.get('people', user)) ?? { id: user, name: '', atMs: 0 }
  const wasSeen = person.isSeen !== undefined || groups.includes(PRESENCE_HIDDEN)
  rows.put('people', { ...person, isContact: person.isContact || isListed || undefined, sees, hasAsked: asks, asks: isAsked, isSeen: isSeen || wasSeen ? isSeen : undefined })
  return user
}

/** A permission that a leap has undone counts as never given, not as withdrawn. */
async function markContactsStale(rows: Writer, isLeap: boolean): Promise<void> {
  for (const person of await rows.scan('people')) {
    if (person.sees !== undefined) rows.put('people', { ...person, isStale: true, isSeen: isLeap && person.isSeen ? undefined : person.isSeen })
  }
}

/** One entry on its way into the store. Its methods return the chat that has changed. */
class Arrival {
  readonly #isMine: boolean
  readonly #atMs: number

  constructor(
    private readonly rows: Writer,
    private readonly account: Account,
    private readonly envelope: Envelope,
    private readonly at: Cursor,
    private readonly nowMs: number,
    private readonly unmarked: Set<string>,
  ) {
    this.#isMine = envelope.from === account.user
    // The sender chooses the time.
    this.#atMs = Math.min(Number(envelope.sentAtMs) || nowMs, nowMs)
  }

  async store(): Promise<string | undefined> {
    const { kind, group, to, from, device } = this.envelope
    // A message to oneself also comes to the device that has sent it.
    if (this.#isMine && device === this.account.device) return undefined
    if (kind === Kind.NOTICE) return this.#notice()
    const chat = group || to || from
    return chat ? this.#message(chat) : undefined
  }

  async #message(chat: string): Promise<string | undefined> {
    const { from: by, about: reference } = this.envelope
    const content = contentOf(this.envelope)
    const about = reference?.place && { ...reference, place: fromWire(reference.place) }
    if (!about || ![Relation.REACTION, Relation.EDIT, Relation.DELETION].includes(about.relation)) {
      return content && this.#append(chat, content, about)
    }
    const text = content && 'text' in content ? content.text : undefined
    // A later edit or deletion has taken the text of this edit, and follows.
    if (about.relation === Relation.EDIT && text === undefined) return undefined
    await refer(this.rows, chat, this.account.user, about, { relation: about.relation, by, text: text ?? '' })
    return chat
  }

  async #append(id: string, content: Content, about: About | undefined): Promise<string> {
    const { rows, envelope, at } = this
    const chat = await chatOf(rows, id, this.nowMs)
    const place = envelope.place ? fromWire(envelope.place) : at
    const origin = { sentAtMs: Number(envelope.sentAtMs), chat: id, author: envelope.from, device: envelope.device, id: envelope.id }
    const known = await rows.get('origins', KEYS.origins.map((name) => origin[name]))
    if (known) return this.#move(chat, known.order, content, place)
    const message: Message = { ...this.#shown(chat, envelope.from, content), isMine: this.#isMine, place, at }
    rows.put('origins', { ...origin, order: message.order })
    if (about?.relation === Relation.REPLY) {
      const earlier = await referred(rows, id, this.account.user, about)
      // The sender can name anybody as the author.
      message.reply = { author: earlier?.author ?? about.author, order: earlier?.order }
    }
    if (this.#isMine) {
      message.sent = await sentOf(rows, message, place, Status.ACCEPTED)
      Object.assign(chat, { unread: 0, isAsking: false, hasWritten: true })
      if (!isGroup(id)) await updatePerson(rows, id, { isContact: true })
    } else {
      if (!isGroup(id) && !chat.lastFrom && !chat.hasWritten && (await this.#isStranger(id))) chat.isAsking = true
      requireConsent(chat)
      if (isService(envelope.from)) await updatePerson(rows, envelope.from, { hasSent: true })
      await this.#expireProfile(envelope.from)
      chat.unreadBytes = (chat.unread > 0 ? (chat.unreadBytes ?? 0) : 0) + (content.is === 'file' ? content.file.bytes : 0)
      chat.unread += 1
      chat.lastFrom = { order: message.order, at, place: isGroup(id) ? place : undefined }
    }
    await expect(rows, chat, message)
    show(rows, chat, message)
    await putPlace(rows, message, place)
    return id
  }

  /** A message has come a second time, after a restoration. It gets its new place, and references to the old one still find it. */
  async #move(chat: Chat, order: number, content: Content, place: Cursor): Promise<string> {
    const { rows, at } = this
    const stored = await rows.get('messages', [chat.id, order])
    if (!this.#isMine && chat.lastFrom) {
      rows.put('chats', { ...chat, lastFrom: { ...chat.lastFrom, at, place: isGroup(chat.id) ? place : undefined }, isReadTo: undefined })
      this.unmarked.add(chat.id)
    }
    // A message that was removed from this device stays removed.
    if (stored?.id !== this.envelope.id) return chat.id
    const message = { ...stored, place, at, content: await renewed(rows, stored, content) }
    if (this.#isMine && stored.place?.seq !== place.seq) {
      const sent = stored.sent?.is === 'expired' ? undefined : stored.sent
      Object.assign(message, { sent: await sentOf(rows, { ...message, sent }, place, Status.ACCEPTED), isInDoubt: undefined })
    }
    if (message.content !== stored.content) await expect(rows, chat, message)
    rows.put('messages', message)
    await putPlace(rows, message, place)
    return chat.id
  }

  /** Whether this user has not agreed to hear from a person. A service needs no consent. */
  async #isStranger(id: string): Promise<boolean> {
    const person = await this.rows.get('people', id)
    return !isService(id) && !person?.isContact && !person?.sees && !person?.hasAsked
  }

  async #expireProfile(id: string): Promise<void> {
    const person = await this.rows.get('people', id)
    if (person?.atMs && this.nowMs - person.atMs > AUTHOR_AGE_MAX_MS) this.rows.put('people', { ...person, atMs: 0 })
  }

  async #notice(): Promise<string | undefined> {
    const notice = decoded(NoticeSchema, this.envelope.body)?.notice
    switch (notice?.case) {
      case 'contactChanged':
        return notice.value.contact && keepContact(this.rows, notice.value.contact)
      case 'groupChanged':
        return this.#groupChanged(notice.value)
      case 'undelivered':
        return undelivered(this.rows, notice.value)
      case 'read':
        return readElsewhere(this.rows, notice.value)
      case 'deviceAdded':
      case 'deviceRemoved':
        return this.#accountChanged(notice.case === 'deviceAdded' ? 'device-added' : 'device-removed', notice.value)
      case 'lockChanged':
        return this.#accountChanged(notice.value.isSet ? 'lock-set' : 'lock-removed', notice.value)
      case 'blockChanged':
        await updatePerson(this.rows, notice.value.user, { isBlocked: notice.value.blocked })
        return notice.value.user
      case undefined:
        return undefined
    }
  }

  async #groupChanged(notice: GroupNotice): Promise<string> {
    const { group, by, added, removed, name, onlyAdminsPost } = notice
    const { rows, account } = this
    const chat = await chatOf(rows, group, this.nowMs)
    // The picture is asked for again.
    if (name) rows.put('people', { ...(await rows.get('people', group)), id: group, name, atMs: 0 })
    const isInvited = added.includes(account.user) && (chat.last === undefined || chat.hasLeft)
    if (isInvited && by !== account.user) {
      if (await this.#isStranger(by)) Object.assign(chat, { isAsking: true, addedBy: by })
      // A contact has added the user to a group whose request they had declined.
      else if (chat.hasLeft) Object.assign(chat, { isAsking: false, isArchived: false, addedBy: undefined })
    }
    if (!isInvited && by !== account.user) requireConsent(chat)
    chat.hasLeft = removed.includes(account.user) || (chat.hasLeft && !added.includes(account.user))
    const isSwitched = onlyAdminsPost !== Boolean(chat.onlyAdminsPost)
    const change: GroupChange = { by, added, removed, name: changedName(notice) }
    if (isSwitched) change.onlyAdminsPost = chat.onlyAdminsPost = onlyAdminsPost
    return show(rows, chat, this.#shown(chat, by, { is: 'change', change }))
  }

  async #accountChanged(is: AccountChange['is'], { device, name }: { device: number; name: string }): Promise<string | undefined> {
    if (is === 'device-added' && device === this.account.device) return undefined
    const chat = await chatOf(this.rows, ROOST_CHAT, this.nowMs)
    if (device !== this.account.device) chat.unread += 1
    return show(this.rows, chat, this.#shown(chat, '', { is: 'account', change: { is, device: name } }))
  }

  #shown(chat: Chat, author: string, content: Content): Message {
    const order = nextOrder(chat, this.nowMs)
    return { chat: chat.id, order, id: this.envelope.id, author, isMine: false, atMs: this.#atMs, content }
  }
}

/** The server does not know which groups a user has accepted, so a device that has not seen the user join asks again. */
function requireConsent(chat: Chat): void {
  if (needsConsent(chat.id) && chat.last === undefined) chat.isAsking ??= true
}

/** Makes a message the last one of its chat. */
function show(rows: Writer, chat: Chat, message: Message): string {
  rows.put('messages', message)
  // The sender chooses the time, and must not move the chat down the list.
  const atMs = chat.last === undefined ? message.atMs : Math.max(chat.atMs, message.atMs)
  rows.put('chats', { ...chat, last: message.order, atMs })
  return chat.id
}

/** The ranges after the seq `after` that this device should have got. Copies of its own messages are none. */
function gapsOf({ skipped, own }: Entries, after: number): Entries['skipped'] {
  return skipped.filter(({ first, last }) => last > after && !own.some((range) => range.first === first))
}

/** Gaps that follow each other are one, until the person has seen it. */
async function showGap(rows: Writer, isLoss: boolean, nowMs: number): Promise<string> {
  const chat = await chatOf(rows, ROOST_CHAT, nowMs)
  const last = await rows.get('messages', [chat.id, chat.last ?? 0])
  if (chat.unread > 0 && last?.content.is === 'gap' && Boolean(last.content.isLoss) === isLoss) return chat.id
  const order = nextOrder(chat, nowMs)
  const gap: Message = { chat: chat.id, order, id: `gap-${order}`, author: '', isMine: false, atMs: nowMs, content: { is: 'gap', isLoss } }
  return show(rows, { ...chat, unread: chat.unread + 1 }, gap)
}

/** Tells the user that this store has missed what other devices received while it was signed out. */
export async function showSignIn(rows: Writer, nowMs: number): Promise<void> {
  const chat = await chatOf(rows, ROOST_CHAT, nowMs)
  const order = nextOrder(chat, nowMs)
  const content: Content = { is: 'account', change: { is: 'signed-in-again', device: '' } }
  show(rows, { ...chat, unread: chat.unread + 1 }, { chat: chat.id, order, id: `sign-in-${order}`, author: '', isMine: false, atMs: nowMs, content })
}

async function undelivered(rows: Writer, { group, id, members }: UndeliveredNotice): Promise<string | undefined> {
  let left = NOTICED_MESSAGES_MAX
  for await (const message of newest(rows, group)) {
    if (left-- === 0) break
    if (!message.isMine || message.id !== id) continue
    rows.put('messages', { ...message, notDeliveredTo: [...new Set([...(message.notDeliveredTo ?? []), ...members])] })
    return group
  }
  return undefined
}

/** Another device has read a chat. Only the messages behind its mark stay unread, and the server needs no mark for the others. */
async function readElsewhere(rows: Writer, { from, upTo }: ReadNotice): Promise<string | undefined> {
  const chat = await rows.get('chats', from)
  if (!chat?.lastFrom || !upTo) return undefined
  const mark = fromWire(upTo)
  let unread = 0
  for await (const { at, isMine } of newest(rows, from)) {
    if (unread === chat.unread || (at && covers(mark, at))) break
    if (at && !isMine) unread += 1
  }
  // Another device marks a group as read only after the user has accepted it.
  if (isGroup(from)) chat.isAsking &&= false
  rows.put('chats', { ...chat, unread, isReadTo: covers(mark, chat.lastFrom.at) ? chat.lastFrom.order : chat.isReadTo })
  return from
}

function changedName(notice: GroupNotice): string | undefined {
  const isOnlyName = notice.added.length + notice.removed.length + notice.roles.length === 0
  return isOnlyName && !notice.hasNewPicture ? notice.name : undefined
}
