/**
 * What a device keeps: its account, its chats, and the messages that are not sent yet.
 *
 * A write is one transaction. When its promise resolves, the change is on the disk; when it rejects, nothing has changed. The
 * work of a transaction may wait for its own reads only, because a browser ends a transaction that is idle.
 */

import type { Relation } from '../gen/roost/v1/messaging_pb.js'
import type { Cursor, Outgoing } from './session.js'

/** Everything about a person or a group that one writes with. */
export interface Chat {
  /** The user or group. */
  id: string
  /** Sorts the chats: when the last message came or was written. */
  atMs: number
  /** The order of the last message that people see. */
  last?: number
  unread: number
  /** The last message of others, and up to where the server knows that it was read. */
  lastFrom?: Read
  isReadTo?: number
  draft?: string
  isPinned?: boolean
  isMuted?: boolean
  isArchived?: boolean
  /** `Roost.answer` has answered the messages up to here. */
  answeredTo?: number
  /** The order of this device's last reaction, edit or deletion. They are no messages of the chat. */
  lastRevision?: number
  /** The stranger who has added this user to the group. */
  addedBy?: string
  /** Only the administrators of this group may post. */
  onlyAdminsPost?: boolean
  /** Bytes of the files among the unread messages. */
  unreadBytes?: number
  /** This user has written something here. */
  hasWritten?: boolean
  /** A stranger has written, or has added this user to the group, and is not accepted yet. */
  isAsking?: boolean
  /** This device no longer belongs to the group. */
  hasLeft?: boolean
}

/** What a read mark needs. */
export interface Read {
  order: number
  at: Cursor
  /** In a group, the message's place there. */
  place?: Cursor
}

/** What a receipt can say. */
export type Tick = 'delivered' | 'read' | 'expired'

/** Where a message of mine is on its way. */
export type Sent =
  | { is: 'queued' | 'accepted' | Tick }
  /** A device that was removed since may have sent it. It is never sent again automatically. */
  | { is: 'unknown' }
  /** `code` is a `Code` of the protocol. */
  | { is: 'refused'; code: number }

export type Content =
  | { is: 'text'; text: string }
  | { is: 'file'; file: FileInfo; text: string }
  | { is: 'deleted'; isByMe?: boolean }
  /** The text was changed before this device got the message. The new one follows. */
  | { is: 'withdrawn' }
  /** A kind of message that only a newer client can show. */
  | { is: 'unknown' }
  /** News about a group. */
  | { is: 'change'; change: GroupChange }
  /**
   * Messages that this device will never get: they have expired, or were removed from a full queue. With `isLoss` the server has gone
   * back to an older state, and it is not known whether messages are missing. Only in `ROOST_CHAT`.
   */
  | { is: 'gap'; isLoss?: boolean }
  /** News about this user's account. Only in `ROOST_CHAT`. */
  | { is: 'account'; change: AccountChange }

export interface AccountChange {
  is: 'device-added' | 'device-removed' | 'lock-set' | 'lock-removed' | 'signed-in-again'
  /** The name of the device that was added or removed, or has changed the lock. Empty for an administrator. */
  device: string
}

export interface FileInfo {
  owner: string
  /** Empty until the file is on the server. */
  id: string
  name: string
  /** The media type. */
  type: string
  bytes: number
  /** SHA-256 of the content. */
  digest?: Uint8Array
  /** A small JPEG picture. */
  preview?: Uint8Array
  /** The size of a picture in pixels. Both are set, or neither. */
  width?: number
  height?: number
  /** This device has the content. */
  isHere?: boolean
  /** The server does not have it any more. */
  isGone?: boolean
}

/** The content of a message's file. */
export interface FileContent {
  chat: string
  order: number
  bytes: Uint8Array
}

/** What is still to do with the file of a message. */
export interface Transfer {
  chat: string
  order: number
  /** `release`: this device does not need the file any more. `forget`: it was not sent. */
  is: 'upload' | 'load' | 'release' | 'forget'
  owner: string
  /** Missing until the upload has begun. */
  id?: string
  /** The message that the file replies to. */
  about?: About
}

export interface GroupChange {
  by: string
  name?: string
  /** Set if the change allows only administrators to post, or everybody again. */
  onlyAdminsPost?: boolean
  added: string[]
  removed: string[]
}

export interface Message {
  chat: string
  /** Sorts the messages of a chat. It never changes. */
  order: number
  id: string
  author: string
  isMine: boolean
  /** When it was written. */
  atMs: number
  /** When a message of mine was first sent, by the server's clock. */
  sentAtMs?: number
  content: Content
  /** In the queue of its recipient, or in the group. */
  place?: Cursor
  /** In this user's queue. Missing for what this device has written, and for notices. */
  at?: Cursor
  /** Only for messages of mine. */
  sent?: Sent
  /** Receipts were missed, so this message of mine may have expired. No watermark counts for it. */
  isInDoubt?: boolean
  /** Members of the group that do not get this message of mine, because their queues are full. */
  notDeliveredTo?: string[]
  isEdited?: boolean
  /** The message that this one replies to. Its content is not copied, so that a deletion removes it here, too. */
  reply?: { author: string; order?: number }
  /** The emoji of each person. */
  reactions?: Record<string, string>
}

/** Finds a message by its place. */
export interface Place {
  chat: string
  /** 1 for places in the queue of the other person, 0 for places in my own queue and in groups. */
  side: 0 | 1
  incarnation: number
  seq: number
  order?: number
  /** What came before the answer to the message. */
  early?: Revision[]
}

/** Names an earlier message. */
export interface About {
  relation: Relation
  author: string
  place: Cursor
}

/** A reaction, an edit or a deletion. */
export interface Revision {
  relation: Relation
  by: string
  text: string
}

/** A receipt for this user's messages from `first` to `last` in the queue of a chat. A watermark begins at 0. */
export interface Mark {
  chat: string
  incarnation: number
  tick: Tick
  first: number
  last: number
}

/** A message that the server has not answered yet. */
export interface Queued extends Omit<Outgoing, 'about'> {
  about?: About
  /** The message as it was before this reaction, edit or deletion, in case that it is refused. */
  before?: Message
}

/** What this device has sent and the server has accepted, in case that the server is restored from a backup. It has no text. */
export interface Acceptance extends Pick<Queued, 'to' | 'order' | 'id' | 'sentAtMs' | 'about' | 'lastRemoval'> {
  /** When the answer came, by the server's clock. */
  atMs: number
}

/** Recognizes a message that comes a second time. An id may be used again after a week, so the sending time is part of the key. */
export interface Origin {
  sentAtMs: number
  chat: string
  author: string
  device: number
  id: string
  order: number
}

/** A device of an account. */
export interface Account {
  user: string
  device: number
  key: Uint8Array
  deviceName: string
}

/** Single values, by their names. */
export interface Values {
  account: Account
  /** Keys of devices that are being added: a repeated call needs the same key. */
  joining: { user: string; key: Uint8Array }
  cursor: Cursor
  /** The cursor of the removed device that this store had before. Entries up to it are stored already. */
  formerCursor: Cursor
  /** The server has said that the account no longer has this device. */
  isRemoved: true
  /** The last seq before each jump of the cursor, newest first. */
  beforeJumps: number[]
  /** The restores of the cluster, as of this device's last session. */
  restores: { id: string; backupMs: number }[]
  /** Each new holder of the session draws a number. A holder that is not the newest must not write. */
  holder: number
  /** The nodes of the cluster, as URLs. */
  nodes: string[]
}

/** What this device knows about a person or a group. */
export interface Person {
  id: string
  name: string
  picture?: Uint8Array
  /** A message of this service has arrived. */
  hasSent?: boolean
  /** A contact or service has the same name, apart from case, spacing and punctuation. */
  isNameShared?: boolean
  /** When it was asked for. */
  atMs: number
  /** This user has written to the person, accepted them, or has them in the contact list. */
  isContact?: boolean
  /** This user has blocked the person. */
  isBlocked?: boolean
  /** This user sees when the person is online. */
  sees?: boolean
  /** This user has asked for that, and has no answer yet. */
  hasAsked?: boolean
  /** The person has asked to see when this user is online, and has no answer yet. */
  asks?: boolean
  /** The person sees when this user is online. Unset until that was first allowed. */
  isSeen?: boolean
  /** `sees`, `hasAsked`, `asks` and `isSeen` may be outdated, because the queue had a gap or a restoration has undone changes. */
  isStale?: boolean
}

export type Value = { [Name in keyof Values]: { name: Name; value: Values[Name] } }[keyof Values]

/** The rows of each table. */
export interface Tables {
  values: Value
  chats: Chat
  messages: Message
  places: Place
  marks: Mark
  outbox: Queued
  acceptances: Acceptance
  origins: Origin
  people: Person
  files: FileContent
  transfers: Transfer
}

export type Table = keyof Tables
export type Key = string | number | (string | number)[]

/** The fields that are the key of each table. */
export const KEYS = {
  values: 'name',
  chats: 'id',
  messages: ['chat', 'order'],
  places: ['chat', 'side', 'incarnation', 'seq'],
  marks: ['chat', 'incarnation', 'tick', 'last'],
  outbox: ['to', 'order'],
  acceptances: ['atMs', 'to', 'order'],
  origins: ['sentAtMs', 'chat', 'author', 'device', 'id'],
  people: 'id',
  files: ['chat', 'order'],
  transfers: ['chat', 'order'],
} as const satisfies Record<Table, string | string[]>

/** Keys from `first` to `last`, both included. */
export interface Range {
  first?: Key
  last?: Key
  isBackwards?: boolean
  limit?: number
}

export interface Reader {
  get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined>
  scan<T extends Table>(table: T, range?: Range): Promise<Tables[T][]>
}

export interface Writer extends Reader {
  put<T extends Table>(table: T, row: Tables[T]): void
  delete(table: Table, key: Key): void
}

export interface Store {
  read<Result>(work: (rows: Reader) => Promise<Result>): Promise<Result>
  write<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result>
  /** Deletes everything. */
  erase(): Promise<void>
  close(): void
}

export async function value<Name extends keyof Values>(
  rows: Reader,
  name: Name,
): Promise<Values[Name] | undefined> {
  const row = await rows.get('values', name)
  return row?.value as Values[Name] | undefined
}

export function keep<Name extends keyof Values>(rows: Writer, name: Name, value: Values[Name]): void {
  rows.put('values', { name, value } as Value)
}

/** The chat with gaps and news about the account. No user or group has this name, and nothing can be sent there. */
export const ROOST_CHAT = '~roost'

/** The contact group of people from whom this user hides their presence. It is on the server, so that all devices respect it. */
export const PRESENCE_HIDDEN = 'Presence hidden'

/** Whether users must accept this group. The groups of an app are made by its backend. */
export const needsConsent = (id: string): boolean => isGroup(id) && !id.startsWith('group.app.')

export const isGroup = (id: string): boolean => id.startsWith('group.')

/** Whether this is a service account. Only administrators create such ids, so users cannot imitate them. */
export const isService = (id: string): boolean => /^(?!user\.|group\.)[a-z][a-z0-9._-]{0,63}$/.test(id)

/** Changes some fields of a person, who may be new. */
export async function updatePerson(rows: Writer, id: string, change: Partial<Person>): Promise<void> {
  rows.put('people', { id, name: '', atMs: 0, ...(await rows.get('people', id)), ...change })
}

/** Whether a failed write was caused by a lack of space. SQLite's code for that is 13. */
export function isStoreFull(error: unknown): boolean {
  const { name, errcode } = Object(error) as { name?: string; errcode?: number }
  return name === 'QuotaExceededError' || errcode === 13
}
