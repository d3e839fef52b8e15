/**
 * Schema and interface of the local store, which holds the account, chats and outbox.
 *
 * Each write is one transaction: if its promise resolves, the change is on disk; if it rejects,
 * nothing changed. A transaction callback may await only its own reads, because browsers
 * auto-commit idle transactions.
 */

import type { Relation } from '../gen/roost/v1/messaging_pb.js'
import type { CallState, EndedCall } from './call_state.js'
import type { HistorySignalRow, HistoryTransferRow } from './history_rows.js'
import type { OutgoingMessage } from './session.js'
import type { Cursor, DeliveryStatus, Encryption, Failure, Group, Message } from './types.js'

/** The stored state of a chat; see `Chat`. */
export interface ChatRow {
  id: string
  timestampMs: number
  /** The highest local id ever used, even if its message has been deleted. */
  localIdMax?: number
  lastIncoming?: ReadPosition
  /** The position up to which the user has read. */
  readPosition?: ReadPosition
  /** The highest read mark of another device. It also applies to messages imported later. */
  readElsewhere?: Cursor
  /** Whether the server has yet to confirm `readPosition`. */
  needsReadMark?: boolean
  draft?: string
  /** The part that all of the user's devices share. */
  state?: SharedState
  /** Messages from this local id on may have been cleared on another device. */
  clearingFrom?: number
  /** The highest `sentAtMs` of the user's own messages. */
  lastSentMs?: number
  /** Local id of the last message that a bot has handled. */
  handledUpTo?: number
  addedBy?: string
  /** Total size of the files in unread messages, in bytes. */
  unreadBytes?: number
  hasSentMessage?: boolean
  /** Unset while that is unknown, as is `hasLeft`. An archive supplies such values. */
  isMessageRequest?: boolean
  hasLeft?: boolean
  /** The members whom someone has removed and nobody has added since, oldest first. */
  removals?: Removal[]
  /** The group's newest change that is known to have removed a member, or by which one has left. */
  lastRemoval?: Cursor
  /** The incarnation of a user's group. Anyone can take over the address of a deleted one. */
  incarnation?: number
  /** Sends up to this local id were written for an earlier incarnation. */
  recreatedAt?: number
  /** The status that the keyring has last reported. */
  encryption?: Encryption
  /** See `derived.ts`, which sets these fields when a transaction ends. */
  derived?: {
    unread: number
    /** Local id of the message that is displayed last. */
    lastLocalId?: number
    /** Set while the chat is listed. */
    sortKey?: string
    /** 1 if the chat is archived, and otherwise 0. */
    folder: number
    /** Set while the chat has unread messages and is not muted. */
    alertingId?: string
  }
}

/** See `ChatState` in `messaging.proto`. */
export interface SharedState {
  pinned?: Flag
  muted?: Flag
  archived?: Flag
  accepted?: Flag
  deleted?: Flag
  clearedEntries?: Cursor
  clearedSentMs?: number
}

/** A last-writer-wins boolean. */
export interface Flag {
  isSet: boolean
  changedMs: number
}

/** The removal of a group member. See "After a restore" in `docs/reference/protocol.md`. */
export interface Removal {
  user: string
  /** In milliseconds since the Unix epoch on the server's clock. */
  removedAtMs: number
  /**
   * Whether a restore may have undone the removal. If the user is a member again, the server
   * rejects this device's messages until they are removed again.
   */
  isInDoubt?: boolean
}

/** The position of an incoming message, as needed to report it as read. */
export interface ReadPosition {
  /** Position in this user's queue. Its seq is 0 for a mark that only accepts a group. */
  queuePosition: Cursor
  messageRef?: Cursor
}

/** A status that a receipt can report. */
export type ReceiptType = Extract<DeliveryStatus['type'], 'delivered' | 'read' | 'expired'>

/** The content of a message's file. */
export interface FileContent {
  chat: string
  localId: number
  bytes: Uint8Array
}

/** A piece of a file that is being downloaded, or imported from an archive. */
export interface FileChunk extends FileContent {
  offset: number
}

/** A pending operation on a message's file. */
export interface Transfer {
  chat: string
  localId: number
  /**
   * `release` notifies the server that this device no longer needs the file. `cancel` deletes an
   * upload whose message was never sent.
   */
  type: 'upload' | 'download' | 'release' | 'cancel'
  owner: string
  /** The file's id on the server. Unset until the upload has started. */
  id?: string
  /** The message that the file replies to. */
  relatesTo?: RelatesTo
}

type RequiredField = 'chat' | 'localId' | 'id' | 'author' | 'isOwn' | 'timestampMs' | 'content'

/** A stored message or system event; see `Message`. */
export interface MessageRow
  extends Pick<Message, RequiredField>,
    Partial<Omit<Message, RequiredField | 'text' | 'reply'>> {
  /** The position that the server has given it: `Envelope.order`, and a group's incarnation. */
  order?: Cursor
  /** For a group change, the ref of its notice. */
  noticeRef?: Cursor
  /**
   * The quoted message. Its content is not copied, so deleting it also removes the quote. If it was
   * not on this device when the reply was stored, `messageRef` is set instead of `localId`.
   */
  reply?: { author: string; localId?: number; messageRef?: Cursor; id?: string }
  /** The version of each user's last reaction, and under the key `''`, of the last edit. */
  versions?: Record<string, Version>
  /** Like `sortKey`, this is derived; see `derived.ts`. It equals `sortKey` while `isUnread`. */
  unreadKey?: string
}

/** Orders the reactions or edits of one user. */
export interface Version {
  /** The seq in the ref of the reaction or edit itself. */
  seq: number
  sentAtMs: number
}

/** The `side` under which group changes are indexed by `MessageRow.noticeRef`. */
export const NOTICE_SIDE = 2

/** A row of the index that maps message refs to stored messages. */
export interface MessageRefRow {
  chat: string
  /** 1 for this user's direct messages; 0 for the peer's messages and in groups. */
  side: 0 | 1 | typeof NOTICE_SIDE
  incarnation: number
  seq: number
  localId?: number
  /** Reactions, edits and deletions that arrived before the message's send response. */
  pendingRevisions?: Revision[]
  /** Revisions of a message that is not on this device, to apply if it is imported. */
  missedRevisions?: Revision[]
}

/** A reference to an earlier message. */
export interface RelatesTo {
  relation: Relation
  author: string
  messageRef: Cursor
  /** The message's id. It is unset in a reference for which only the server vouches. */
  id?: string
}

/** A reaction, edit or deletion. */
export interface Revision {
  relation: Relation
  by: string
  text: string
  /** Unset until the server has accepted the revision. */
  version?: Version
  /** The message that the sender has meant. */
  target?: Pick<RelatesTo, 'author' | 'id'>
}

/**
 * A receipt for this user's messages with seqs `first` to `last` in a chat's queue. A watermark has
 * `first` 0.
 */
export interface ReceiptRange {
  chat: string
  incarnation: number
  receiptType: ReceiptType
  first: number
  last: number
}

/** A message that the server has not responded to yet. */
export interface OutboxRow extends Omit<OutgoingMessage, 'relatesTo'> {
  relatesTo?: RelatesTo
  /**
   * For a reaction, edit or deletion: the target message before the change, kept so that the change
   * can be rolled back if the server rejects it.
   */
  original?: MessageRow
  /** The local id of the send whose response will supply the ref in `relatesTo`. */
  waitsFor?: number
  /** For a resend: whether its text may be newer than the send that it repeats. */
  isRevised?: boolean
  /** Whether another row's `waitsFor` refers to this one. */
  isAwaited?: boolean
  /** If the last attempt was encrypted, identifies the devices that could read it. */
  epoch?: number
  /** The time from which a call's signal is dropped, and its invitation is no longer urgent. */
  staleAtMs?: number
}

/**
 * A sent message that the server accepted, kept so that it can be resent if the server is restored
 * from a backup. The content is not included.
 */
export interface AcceptedMessage
  extends Pick<
    OutboxRow,
    'to' | 'localId' | 'id' | 'sentAtMs' | 'relatesTo' | 'lastRemoval' | 'epoch'
  > {
  /** When the response arrived, in milliseconds since the Unix epoch on the server's clock. */
  acceptedAtMs: number
}

/**
 * A record of a received message, used to detect redelivery. Ids may be reused after a week, so the
 * send time is part of the key. The device is 0 for a message from an archive.
 */
export interface DedupEntry {
  sentAtMs: number
  chat: string
  author: string
  device: number
  id: string
  localId: number
}

/** Credentials of one device of an account. */
export interface Credentials {
  user: string
  /** The device's number within the account. */
  device: number
  /** The device's secret key. */
  key: Uint8Array
  deviceName: string
  /** Whether the account is encrypted. Once it is, it stays so until the device signs out. */
  isEncrypted?: boolean
}

/** A row of `roost-encryption`. It contains private keys. */
export interface KeyringRow {
  chat: string
  name: string
  data: string
}

/** The values in the `metadata` table, keyed by name. */
export interface Metadata {
  account: Credentials
  /** The number of `MIGRATIONS` that the rows reflect. Set together with `account`. */
  version: number
  /** Set while the app has turned automatic downloads off. */
  downloadsOnlyOnRequest: boolean
  /** Key of the device being added. A retry must use the same key. */
  pendingKey: { user: string; key: Uint8Array }
  cursor: Cursor
  /**
   * Cursor of the removed device that previously used this store. Entries up to it are already
   * stored.
   */
  previousCursor: Cursor
  /** The ranges for `Ack.unreadable`. */
  unreadable: { first: number; last: Cursor }[]
  /** Set once the server reports that this device was removed from its account. */
  isRemoved: true
  /**
   * The last seq received before each jump, newest first. A jump is the large range of seqs that
   * the server skips after a recovery or restore.
   */
  seqsBeforeGaps: number[]
  /** The cluster's restores, as of this device's last session. */
  restores: { id: string; backupMs: number }[]
  /** The server's time at this device's first session. */
  firstSessionMs: number
  /** The server's time minus this device's, as of the last session. */
  clockOffsetMs: number
  /** See `Welcome.ownerSinceMs`. */
  ownerSinceMs: number
  /**
   * Set while the contacts, groups and chat states must be fetched. Each notice about a contact or
   * group changes the value, which invalidates a fetch in progress.
   */
  accountFetch: number
  /** The chats whose state the server may lack. */
  unsyncedChats: string[]
  /** The chats that may have messages that the user has cleared. */
  clearingChats: string[]
  /** Fencing token, generated by each new leader tab. A tab with an older token must not write. */
  leaderToken: number
  /** How long the server retains delivered messages, in milliseconds, as of the last session. */
  serverHistoryMs: number
  /** Whether the server accepts reports, as of the last session. */
  acceptsReports: boolean
  /** Base URLs of the cluster's nodes. */
  nodes: string[]
  /** The devices that have recently asked for this device's chats. */
  historyRequests: { peer: number; atMs: number }[]
  lastFailureId: number
  /** This device's call. */
  call: CallState
  /** The call that has ended last. */
  endedCall: EndedCall
  /** Devices that have signed out without the server's confirmation. Signing out keeps this. */
  signOuts: { user: string; device: number; keyHash: Uint8Array }[]
  /** The ids of the requests whose outcome is unknown, by a hash of their arguments. */
  requestIds: { hash: string; id: string; createdMs: number }[]
  /** The secret in the QR code that this device last displayed. */
  linkSecret: { secret: Uint8Array; expiresAtMs: number }
}

/** The stored profile and contact state of a user or group; see `Profile`. */
export interface ProfileRow {
  id: string
  name: string
  contactName?: string
  avatar?: Uint8Array
  /** The id of the avatar on the server. */
  avatarId?: string
  /** The id of the last avatar downloaded. If that was unsafe, `avatar` is unset. */
  downloadedAvatarId?: string
  hasReceivedMessage?: boolean
  /** Unset until the profile is first fetched, and 0 if it is outdated. */
  fetchedAtMs?: number
  lastSeenMs?: number
  contactsOnly?: boolean
  isUnlisted?: boolean
  isContact?: boolean
  isBlocked?: boolean
  isSubscribed?: boolean
  isPendingOut?: boolean
  isPendingIn?: boolean
  isSubscriber?: boolean
  /**
   * Whether the four presence flags above may be outdated, because the queue had a gap or a restore
   * rolled back changes.
   */
  isStale?: boolean
  /** The folded name of a contact or service account. It is derived; see `derived.ts`. */
  trustedName?: string
}

/** A stored group. Its name and avatar are in its profile. */
export interface GroupRow extends Omit<Group, 'name'> {
  /** Unset until the members are first fetched. */
  fetchedAtMs?: number
}

/** A queued request for something that screens read from the store; see `fetches.ts`. */
export interface Fetch {
  kind: 'group' | 'profile' | 'avatar'
  id: string
  /** Lower ranks go first. */
  rank: number
  /** 0, or the time of the next attempt. */
  dueMs: number
  attempts: number
  /** Changes when the response to a request in flight may be outdated. */
  token: number
}

/** The local ids up to which a chat's messages have alerted the user, and were dismissed. */
export interface AlertState {
  chat: string
  alertedUpTo?: number
  dismissedUpTo?: number
}

export type MetadataRow = {
  [Name in keyof Metadata]: { name: Name; value: Metadata[Name] }
}[keyof Metadata]

/** Row type of each table. */
export interface Tables {
  metadata: MetadataRow
  chats: ChatRow
  messages: MessageRow
  messageRefs: MessageRefRow
  receiptRanges: ReceiptRange
  outbox: OutboxRow
  accepted: AcceptedMessage
  dedup: DedupEntry
  profiles: ProfileRow
  groups: GroupRow
  fetches: Fetch
  failures: Failure
  alerts: AlertState
  files: FileContent
  transfers: Transfer
  fileChunks: FileChunk
  historySignals: HistorySignalRow
  historyTransfers: HistoryTransferRow
  keyring: KeyringRow
}

export type Table = keyof Tables
export type Key = string | number | (string | number)[]

/** Primary key fields of each table. */
export const PRIMARY_KEYS = {
  metadata: 'name',
  chats: 'id',
  messages: ['chat', 'localId'],
  messageRefs: ['chat', 'side', 'incarnation', 'seq'],
  receiptRanges: ['chat', 'incarnation', 'receiptType', 'last'],
  outbox: ['to', 'localId'],
  accepted: ['acceptedAtMs', 'to', 'localId'],
  dedup: ['sentAtMs', 'chat', 'author', 'device', 'id'],
  profiles: 'id',
  groups: 'id',
  fetches: ['kind', 'id'],
  failures: 'id',
  alerts: 'chat',
  files: ['chat', 'localId'],
  transfers: ['chat', 'localId'],
  fileChunks: ['chat', 'localId', 'offset'],
  historySignals: 'seq',
  historyTransfers: 'id',
  keyring: ['chat', 'name'],
} as const satisfies Record<Table, string | string[]>

/** Secondary indexes. As in IndexedDB, an index omits the rows that lack one of its fields. */
export const INDEXES = {
  messagesInOrder: { table: 'messages', fields: ['chat', 'sortKey'] },
  unreadMessages: { table: 'messages', fields: ['chat', 'unreadKey'] },
  chatList: { table: 'chats', fields: ['derived.sortKey'] },
  chatFolders: { table: 'chats', fields: ['derived.folder', 'derived.sortKey'] },
  alertingChats: { table: 'chats', fields: ['derived.alertingId'] },
  trustedNames: { table: 'profiles', fields: ['trustedName'] },
  fetchQueue: { table: 'fetches', fields: ['dueMs', 'rank'] },
} as const satisfies Record<string, { table: Table; fields: string[] }>

export type Index = keyof typeof INDEXES

/** Keys from `first` to `last`, inclusive. */
export interface KeyRange {
  /** Uses the keys of one of the table's indexes, which are always arrays. */
  index?: Index
  first?: Key
  last?: Key
  reverse?: boolean
  limit?: number
}

/** Read access to the store within one transaction. */
export interface ReadTransaction {
  get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined>
  scan<T extends Table>(table: T, range?: KeyRange): Promise<Tables[T][]>
  /** Counts the rows in a range without reading them. */
  count(table: Table, range: KeyRange): Promise<number>
}

/** Read and write access to the store. Write errors surface by the time of the commit. */
export interface WriteTransaction extends ReadTransaction {
  put<T extends Table>(table: T, row: Tables[T]): void
  delete(table: Table, key: Key): void
}

/** A transactional key-value store. Implemented on IndexedDB and SQLite. */
export interface Store {
  read<Result>(fn: (tx: ReadTransaction) => Promise<Result>): Promise<Result>
  write<Result>(fn: (tx: WriteTransaction) => Promise<Result>): Promise<Result>
  /** Replaces all rows with `metadata`. */
  clear(metadata?: MetadataRow[]): Promise<void>
  close(): void
}

/** Returns a transaction that calls `onPut` for each row that is stored through it. */
export function observePuts(
  tx: WriteTransaction,
  onPut: (table: Table, row: Tables[Table]) => void,
): WriteTransaction {
  return {
    get: (table, key) => tx.get(table, key),
    scan: (table, range) => tx.scan(table, range),
    count: (table, range) => tx.count(table, range),
    delete: (table, key) => tx.delete(table, key),
    put: (table, row) => {
      onPut(table, row)
      tx.put(table, row)
    },
  }
}

/** Returns a metadata value, or `undefined` if it is not set. */
export async function getMetadata<Name extends keyof Metadata>(
  tx: ReadTransaction,
  name: Name,
): Promise<Metadata[Name] | undefined> {
  const row = await tx.get('metadata', name)
  return row?.value as Metadata[Name] | undefined
}

/** Sets a metadata value. */
export function setMetadata<Name extends keyof Metadata>(
  tx: WriteTransaction,
  name: Name,
  value: Metadata[Name],
): void {
  tx.put('metadata', { name, value } as MetadataRow)
}

/**
 * Name of the contact group whose members may not see this user's presence. It is stored on the
 * server so that all devices honor it.
 */
export const PRESENCE_HIDDEN = 'Presence hidden'

/** Updates fields of a stored profile, creating it if necessary. */
export async function updateProfile(
  tx: WriteTransaction,
  id: string,
  patch: Partial<ProfileRow>,
): Promise<void> {
  const old: ProfileRow = (await tx.get('profiles', id)) ?? { id, name: '' }
  // Each write is reported to the app.
  if (Object.entries(patch).some(([name, value]) => old[name as keyof ProfileRow] !== value))
    tx.put('profiles', { ...old, ...patch })
}
