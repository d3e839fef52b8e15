/**
 * Schema and interface of the local store, which holds the account, chats and outbox.
 *
 * Each write is one transaction: if its promise resolves, the change is on disk; if it rejects,
 * nothing changed. A transaction callback may await only its own reads, because browsers
 * auto-commit idle transactions.
 */

import type { Relation } from '../gen/roost/v1/messaging_pb.js'
import type { HistorySignalRow, HistoryTransferRow } from './history_rows.js'
import type { Cursor, OutgoingMessage } from './session.js'

/** Local state of a conversation with a user or group. */
export interface Chat {
  /** The user or group id. */
  id: string
  /** Time of the last message, in milliseconds since the Unix epoch. Used to sort chats. */
  timestampMs: number
  /** Sort key of the last displayed message. */
  lastSortKey?: number
  /** Number of unread messages. */
  unread: number
  /** Position of the last incoming message. Seq 0 in an accepted group that has none yet. */
  lastIncoming?: ReadPosition
  /** Sort key of the last message that the server has confirmed as read. */
  readUpTo?: number
  /** Text that the user has typed but not sent. */
  draft?: string
  /** This and the next two follow from `state`, so change them only with `Roost.updateChat`. */
  isPinned?: boolean
  isMuted?: boolean
  isArchived?: boolean
  /** The part that all of the user's devices share. */
  state?: SharedState
  /** Messages from this sort key on may have been cleared on another device. */
  clearingFrom?: number
  /** The highest `sentAtMs` of the user's own messages. */
  lastSentMs?: number
  /** Whether this device knows only the chat's state. It is not listed until it has a message. */
  isHidden?: boolean
  /** Sort key of the last message that `Roost.onMessage` has handled. */
  handledUpTo?: number
  /**
   * Sort key of this device's last reaction, edit, deletion or history signal. Those are not stored
   * as messages.
   */
  lastRevisionKey?: number
  /** Id of the non-contact who added this user to the group. */
  addedBy?: string
  /** Whether only admins may post in this group. */
  onlyAdminsPost?: boolean
  /** Total size of the files in unread messages, in bytes. */
  unreadBytes?: number
  /** Whether this user has sent a message in this chat. */
  hasSentMessage?: boolean
  /**
   * Whether this is a pending message request: a non-contact sent a message or added this user to
   * the group.
   */
  isMessageRequest?: boolean
  /** Whether the user has accepted this group, and the server has not confirmed a read mark since. */
  isAcceptancePending?: boolean
  /** Whether the user is no longer a member of the group. */
  hasLeft?: boolean
  /** How the user last emptied this chat. A deleted chat is hidden until it has a new message. */
  emptiedAs?: 'cleared' | 'deleted'
  /** The members whom someone has removed and nobody has added since, oldest first. */
  removals?: Removal[]
  /** The incarnation of a user's group. Anyone can take over the address of a deleted one. */
  incarnation?: number
  /** Sends below this sort key were written for an earlier incarnation. */
  recreatedAt?: number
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
  /** The user must not read what has a higher sort key. */
  sortKey: number
  /**
   * Whether a restore may have undone the removal. If the user is a member again, the server
   * rejects this device's messages until they are removed again.
   */
  isInDoubt?: boolean
}

/** The position of an incoming message, as needed to report it as read. */
export interface ReadPosition {
  sortKey: number
  /** Position in this user's queue. */
  queuePosition: Cursor
  /** Unset for a mark that only accepts a group. */
  messageRef?: Cursor
}

/** A status that a receipt can report. */
export type ReceiptType = 'delivered' | 'read' | 'expired'

/**
 * Delivery status of an outgoing message: `queued` (stored locally), `accepted` (on the disks of a
 * majority of replicas), then `delivered` and `read`, or `expired`.
 */
export type DeliveryStatus =
  | { type: 'queued' | 'accepted' | ReceiptType }
  /**
   * This device was removed from its account before the server responded, so the message may or may
   * not have been accepted. It is never resent automatically.
   */
  | { type: 'unknown' }
  /** `code` is a protocol `Code`. */
  | { type: 'rejected'; code: number }

/** The displayable content of a message. */
export type Content =
  | { type: 'text'; text: string }
  | { type: 'file'; file: FileInfo; text: string }
  /**
   * A message of a type that an app defines. Show `text` if you do not know `customType`. Any user
   * can send any payload, so validate it.
   */
  | { type: 'custom'; customType: string; payload: string; text: string }
  | { type: 'deleted'; isBySelf?: boolean }
  /**
   * The message was edited or deleted before this device received it. The edit or deletion follows
   * in the queue.
   */
  | { type: 'redacted' }
  /** A message that is invalid, or that only a newer client can display. */
  | { type: 'unsupported' }
  /** A change to a group. */
  | { type: 'group'; change: GroupChange }
  /**
   * Messages that this device will never receive, because they expired or were evicted from a full
   * queue. With `isRollback`, the server was rolled back to an earlier state, so messages may or
   * may not be missing. Only in `SYSTEM_CHAT`.
   */
  | { type: 'gap'; isRollback?: boolean }
  /** A change to this user's account. Only in `SYSTEM_CHAT`. */
  | { type: 'account'; change: AccountChange }

/** A security-relevant change to the user's account. */
export interface AccountChange {
  type: 'device-added' | 'device-removed' | 'lock-set' | 'lock-removed' | 'signed-in-again'
  /**
   * Name of the device that was added or removed, or that changed the registration lock. Empty if
   * an administrator made the change.
   */
  device: string
}

/** Metadata of a message's file. */
export interface FileInfo {
  /** Id of the user who uploaded the file. */
  owner: string
  /** The file's id on the server. Empty until the upload is complete. */
  id: string
  name: string
  /** MIME type, such as `image/jpeg`. */
  mimeType: string
  sizeBytes: number
  /** SHA-256 of the content. */
  digest?: Uint8Array
  /** A small JPEG to display until the file is downloaded. */
  thumbnail?: Uint8Array
  /** Image dimensions in pixels. Either both or neither are set. */
  width?: number
  height?: number
  /** Length of audio or video, in milliseconds. */
  durationMs?: number
  /** Set for a voice message: up to 64 amplitudes from 0 to 255. */
  waveform?: Uint8Array
  /** Whether the content is on this device. */
  isDownloaded?: boolean
  /** Whether the server no longer has the file. */
  isExpired?: boolean
}

/** The content of a message's file. */
export interface FileContent {
  chat: string
  sortKey: number
  bytes: Uint8Array
}

/** A piece of a file that is being downloaded, or imported from an archive. */
export interface FileChunk extends FileContent {
  offset: number
}

/** A pending operation on a message's file. */
export interface Transfer {
  chat: string
  sortKey: number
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

/** A change to a group's name, members or settings. */
export interface GroupChange {
  /** Id of the user who made the change. */
  by: string
  name?: string
  /** Set if the change restricts posting to admins or lifts that restriction. */
  onlyAdminsPost?: boolean
  /** Set if a moderator has muted this user, or with 0, lifted the mute; see `Group.muteEndsMs`. */
  muteEndsMs?: number
  added: string[]
  removed: string[]
}

/** A stored message or system event. */
export interface Message {
  /** Id of the user or group. */
  chat: string
  /** Orders the messages within a chat. Never changes. */
  sortKey: number
  id: string
  /** Id of the sender. Empty in `SYSTEM_CHAT`. */
  author: string
  /** Whether this user sent the message, from any device. */
  isOwn: boolean
  /** When the message was written, in milliseconds since the Unix epoch. */
  timestampMs: number
  /**
   * The server's time when the author's device first sent the message, in milliseconds since the
   * Unix epoch. Unset until it is accepted.
   */
  sentAtMs?: number
  content: Content
  /**
   * Identifies this message in its chat, together with its author. Receipts, replies, reactions,
   * edits and deletions use it.
   */
  messageRef?: Cursor
  /** Position in this user's queue. Unset for notices and for messages sent by this device. */
  queuePosition?: Cursor
  /** For a group change, the position of its notice in this user's queue. */
  noticePosition?: Cursor
  /** Whether the message is history: from another device, an archive file or the server. */
  isImported?: boolean
  /** Set only for outgoing messages. */
  status?: DeliveryStatus
  /**
   * Whether this outgoing message may have expired unnoticed, because this device missed some
   * receipts. While set, cumulative receipts (watermarks) do not change its status.
   */
  isStatusUnknown?: boolean
  /** Group members who did not get this outgoing message because their queues were full. */
  notDeliveredTo?: string[]
  isEdited?: boolean
  /**
   * The quoted message. Its content is not copied, so deleting it also removes the quote. If it was
   * not on this device when the reply was stored, `messageRef` is set instead of `sortKey`.
   */
  reply?: { author: string; sortKey?: number; messageRef?: Cursor }
  /** Reaction emoji, keyed by the id of the user who reacted. */
  reactions?: Record<string, string>
  /** The version of each user's last reaction, and under the key `''`, of the last edit. */
  versions?: Record<string, Version>
}

/** Orders the reactions or edits of one user. */
export interface Version {
  /** The seq in the ref of the reaction or edit itself. */
  seq: number
  sentAtMs: number
}

/** The `side` under which group changes are indexed by `Message.noticePosition`. */
export const NOTICE_SIDE = 2

/** A row of the index that maps message refs to stored messages. */
export interface MessageRefRow {
  chat: string
  /** 1 for this user's direct messages; 0 for the peer's messages and in groups. */
  side: 0 | 1 | typeof NOTICE_SIDE
  incarnation: number
  seq: number
  sortKey?: number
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
}

/** A reaction, edit or deletion. */
export interface Revision {
  relation: Relation
  by: string
  text: string
  /** Unset until the server has accepted the revision. */
  version?: Version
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
  original?: Message
  /** The sort key of the send whose response will supply the ref in `relatesTo`. */
  waitsFor?: number
  /** Whether another row's `waitsFor` refers to this one. */
  isAwaited?: boolean
}

/**
 * A sent message that the server accepted, kept so that it can be resent if the server is restored
 * from a backup. The content is not included.
 */
export interface AcceptedMessage
  extends Pick<OutboxRow, 'to' | 'sortKey' | 'id' | 'sentAtMs' | 'relatesTo' | 'lastRemoval'> {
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
  sortKey: number
}

/** Credentials of one device of an account. */
export interface Account {
  user: string
  /** The device's number within the account. */
  device: number
  /** The device's secret key. */
  key: Uint8Array
  deviceName: string
}

/** The values in the `metadata` table, keyed by name. */
export interface Metadata {
  account: Account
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
  /** The secret in the QR code that this device last displayed. */
  linkSecret: { secret: Uint8Array; expiresAtMs: number }
}

/** Cached profile and contact state of a user or group. */
export interface CachedProfile {
  id: string
  name: string
  /** This user's own name for them, from the contact list; may be empty. */
  contactName?: string
  /** An image of at most 1,024 × 1,024 pixels. */
  avatar?: Uint8Array
  /** Whether a message from this service account has been received. */
  hasReceivedMessage?: boolean
  /**
   * Whether a contact or service account has the same name, ignoring case, spacing and punctuation.
   */
  isNameAmbiguous?: boolean
  /** When the profile was fetched, in milliseconds since the Unix epoch. */
  fetchedAtMs: number
  /**
   * Whether this user has messaged them, accepted their message request, or added them as a
   * contact.
   */
  isContact?: boolean
  /** Whether this user has blocked them. */
  isBlocked?: boolean
  /** Whether this user can see their presence. */
  isSubscribed?: boolean
  /** Whether this user's request to see their presence is pending. */
  isPendingOut?: boolean
  /** Whether their request to see this user's presence is pending. */
  isPendingIn?: boolean
  /** Whether they can see this user's presence. Unset until that is first granted. */
  isSubscriber?: boolean
  /**
   * Whether the four presence flags above may be outdated, because the queue had a gap or a restore
   * rolled back changes.
   */
  isStale?: boolean
}

export type MetadataRow = {
  [Name in keyof Metadata]: { name: Name; value: Metadata[Name] }
}[keyof Metadata]

/** Row type of each table. */
export interface Tables {
  metadata: MetadataRow
  chats: Chat
  messages: Message
  messageRefs: MessageRefRow
  receiptRanges: ReceiptRange
  outbox: OutboxRow
  accepted: AcceptedMessage
  dedup: DedupEntry
  profiles: CachedProfile
  files: FileContent
  transfers: Transfer
  fileChunks: FileChunk
  historySignals: HistorySignalRow
  historyTransfers: HistoryTransferRow
}

export type Table = keyof Tables
export type Key = string | number | (string | number)[]

/** Primary key fields of each table. */
export const PRIMARY_KEYS = {
  metadata: 'name',
  chats: 'id',
  messages: ['chat', 'sortKey'],
  messageRefs: ['chat', 'side', 'incarnation', 'seq'],
  receiptRanges: ['chat', 'incarnation', 'receiptType', 'last'],
  outbox: ['to', 'sortKey'],
  accepted: ['acceptedAtMs', 'to', 'sortKey'],
  dedup: ['sentAtMs', 'chat', 'author', 'device', 'id'],
  profiles: 'id',
  files: ['chat', 'sortKey'],
  transfers: ['chat', 'sortKey'],
  fileChunks: ['chat', 'sortKey', 'offset'],
  historySignals: 'seq',
  historyTransfers: 'id',
} as const satisfies Record<Table, string | string[]>

/** Keys from `first` to `last`, inclusive. */
export interface KeyRange {
  first?: Key
  last?: Key
  reverse?: boolean
  limit?: number
}

/** Read access to the store within one transaction. */
export interface ReadTransaction {
  get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined>
  scan<T extends Table>(table: T, range?: KeyRange): Promise<Tables[T][]>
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
  /** Deletes all rows. */
  clear(): Promise<void>
  close(): void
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

/** Id of the read-only chat that holds gap and account notices. No user or group has this id. */
export const SYSTEM_CHAT = '~roost'

/**
 * Name of the contact group whose members may not see this user's presence. It is stored on the
 * server so that all devices honor it.
 */
export const PRESENCE_HIDDEN = 'Presence hidden'

/**
 * Whether `id` is a group that the user must accept, like a message request. Groups created by an
 * application's backend do not need consent.
 */
export const needsConsent = (id: string): boolean => isGroup(id) && !isAppGroup(id)

/** Whether an id belongs to a group that only the app's backend can change. */
export const isAppGroup = (id: string): boolean => id.startsWith('group.app.')

/** Whether an id belongs to a group. */
export const isGroup = (id: string): boolean => id.startsWith('group.')

/**
 * Whether an id belongs to a service account. Only administrators can create these, so users cannot
 * impersonate them.
 */
export const isServiceAccount = (id: string): boolean =>
  /^(?!user\.|group\.)[a-z][a-z0-9._-]{0,63}$/.test(id)

/** Updates fields of a cached profile, creating it if necessary. */
export async function updateProfile(
  tx: WriteTransaction,
  id: string,
  patch: Partial<CachedProfile>,
): Promise<void> {
  tx.put('profiles', { id, name: '', fetchedAtMs: 0, ...(await tx.get('profiles', id)), ...patch })
}

/** Whether `error` means that a write failed because storage is full. */
export function isStoreFull(error: unknown): boolean {
  const { name, errcode } = Object(error) as { name?: string; errcode?: number }
  // 13 is SQLITE_FULL.
  return name === 'QuotaExceededError' || errcode === 13
}
