/**
 * The values that the SDK exchanges with the app. The native SDK has the same ones. Times are
 * milliseconds since the Unix epoch.
 */

import type { Code } from '../gen/roost/v1/messaging_pb.js'

/** This device's account. */
export interface Account {
  user: string
  /** This device's number within the account. */
  device: number
  /** The name with which this device signed in. */
  deviceName: string
  /** Whether this device has been removed from the account, and must sign in again. */
  isRemoved: boolean
  /** Time for which the server retains delivered messages, as of the last session. */
  serverHistoryMs: number
  /** Whether the server accepts reports, as of the last session. */
  canReport: boolean
  /** Whether the account's chats with other encrypted accounts are encrypted end to end. */
  isEncrypted: boolean
}

/** A PIN that was sent to a phone number. */
export interface PinRequest {
  /** The phone number, normalized to a user id. */
  user: string
  /** Proves that this device requested the PIN. */
  secret: Uint8Array
  /** The PIN itself, if the server is a development cluster started with `roost dev`. */
  developmentPin?: string
  /** Whether the server retains delivered messages, which turns encryption off by default. */
  keepsHistory?: boolean
}

/** A single-use invitation for another device. */
export interface LinkCode {
  /** 12 characters to pass to `linkDevice`. */
  code: string
  /** The code's lifetime. */
  validMs: number
  /** Authenticates a history transfer. Show it only in a QR code; it must not reach the server. */
  linkSecret: string
}

/** The devices of an account. */
export interface DeviceList {
  /** All devices, including this one. */
  devices: Device[]
  /** Whether signing up with this number requires a lock code. */
  hasRegistrationLock: boolean
}

/** A device of this account. */
export interface Device {
  /** The device's number within the account. */
  number: number
  name: string
  /** The last day on which it was connected, in days since the Unix epoch. */
  lastSeenDay: number
  /** Whether it is this device. */
  isCurrent: boolean
}

/** A service that wakes offline devices. */
export type PushService = 'disabled' | 'fcm' | 'apns' | 'web' | 'webhook'

/** An avatar to upload. */
export interface Avatar {
  /**
   * A still JPEG, PNG or WebP image of at most 64 KiB and 1,024 × 1,024 pixels; see `makeAvatar`.
   * Empty removes the avatar.
   */
  bytes: Uint8Array
  /** The media type, such as `image/jpeg`. */
  mimeType: string
}

/** Changes to the user's own profile. Unset fields stay as they are. */
export interface ProfilePatch {
  /** At most 128 bytes. */
  name?: string
  avatar?: Avatar
  /**
   * Whether the profile is visible only to the users in the contact list. `setContactName` adds a
   * user to it; chatting with them does not.
   */
  contactsOnly?: boolean
  /** Whether the user is hidden from `findContacts`. */
  isUnlisted?: boolean
}

/** The stored profile and contact state of a user or group. */
export interface Profile {
  id: string
  /** The name that they have chosen; may be empty. Anyone can choose any name. */
  name: string
  /** This user's own name for them; may be empty. */
  contactName: string
  /** The name to show. It is never empty, and includes the address if `isNameAmbiguous`. */
  displayName: string
  /** A JPEG, PNG or WebP image of at most 1,024 × 1,024 pixels. */
  avatar?: Uint8Array
  /**
   * Whether `name` must not be shown without the address, because it belongs to a stranger or
   * could be mistaken for somebody else's.
   */
  isNameAmbiguous: boolean
  /** Time at which one of their devices last went offline; 0 unless `isSubscribed`. */
  lastSeenMs: number
  /** Time at which the profile was fetched; 0 if it is missing or outdated. */
  fetchedAtMs: number
  /** Whether this user has messaged them, accepted their request, or added them as a contact. */
  isContact: boolean
  /** Whether this user has blocked them. */
  isBlocked: boolean
  /** Whether this user can see their presence. */
  isSubscribed: boolean
  /** Whether they can see this user's presence. Unset until the user has granted or denied that. */
  isSubscriber?: boolean
  /** Whether this user's request to see their presence is pending. */
  isPendingOut: boolean
  /** Whether their request to see this user's presence is pending. */
  isPendingIn: boolean
  /** For the user's own profile: whether only contacts can see it. */
  contactsOnly: boolean
  /** For the user's own profile: whether it is hidden from `findContacts`. */
  isUnlisted: boolean
  /** For a service account: whether it has sent this device a message, so that it must exist. */
  hasReceivedMessage: boolean
}

/** A group, as this device has stored it. Its avatar is in its {@link Profile}. */
export interface Group {
  /** The id of the group and its chat. */
  id: string
  name: string
  /** The members, in the order in which they joined. */
  members: GroupMember[]
  /** Whether only admins may post. */
  onlyAdminsPost: boolean
  /**
   * Until this time, a moderator allows this user only to read, and to delete their own messages.
   * 0 if there is no mute, and 2^53 - 1 if it has no end.
   */
  muteEndsMs: number
}

/** A member of a group. */
export interface GroupMember {
  user: string
  role: GroupRole
  /** Whether the user has been added but has not joined yet. */
  isInvited?: boolean
}

/** An admin can change the group and its members. An owner can also assign roles. */
export type GroupRole = 'member' | 'admin' | 'owner'

/** Changes to a group. Unset fields stay as they are. */
export interface GroupPatch {
  /** At most 128 bytes. */
  name?: string
  /** Users to add. */
  add?: string[]
  /** Users to remove. A user leaves by removing themselves. */
  remove?: string[]
  /** Roles to assign. */
  roles?: GroupMember[]
  onlyAdminsPost?: boolean
  avatar?: Avatar
}

/** The members who have received and read a group message. */
export interface GroupReceipts {
  /** Number of members for whom the message was queued. */
  recipients: number
  /** The current members who have received it. */
  deliveredTo: string[]
  /** The current members who have read it. */
  readBy: string[]
}

/** A conversation with a user or group. */
export interface Chat {
  /** The id of the user or group, or `SYSTEM_CHAT`. */
  id: string
  /** Position in the chat list, which ascends downward. Compare it with `<`; do not parse it. */
  sortKey: string
  /** Whether `getChats` includes the chat. */
  isListed: boolean
  profile: Profile
  lastMessage?: Message
  /** Time of the last activity. */
  timestampMs: number
  /** Number of unread messages. */
  unread: number
  /** Text that the user has typed but not sent. */
  draft: string
  /** Whether the chat is listed first. */
  isPinned: boolean
  /** Whether the app should not alert the user. */
  isMuted: boolean
  /** Whether the app should list the chat separately. */
  isArchived: boolean
  /**
   * Whether a stranger started the chat. Read receipts and automatic downloads are withheld until
   * the user accepts it or writes to it.
   */
  isMessageRequest: boolean
  /** The stranger who added the user to the group. */
  addedBy?: string
  /** Whether the user is no longer a member of the group. */
  hasLeft: boolean
  /** Whether the user has written in this chat. */
  hasSentMessage: boolean
  /** Whether only admins may post in the group. */
  onlyAdminsPost: boolean
  /**
   * Removed members whom a restore of the cluster may have brought back. While one of them is a
   * member, this device's messages to the group are rejected with `FORBIDDEN`.
   */
  excludedMembers: string[]
  /** Whether new messages are encrypted end to end. Always show it. */
  encryption: Encryption
}

/**
 * Whether a chat is encrypted end to end.
 *
 * - `unknown`: this device has not looked up the recipient yet; see `getEncryption`.
 * - `off`: the server can read new messages.
 * - `on`: only the participants' devices can read new messages.
 * - `newKey`: a verified participant, or this user, has a new device.
 * - `downgraded`: the recipient's account is no longer encrypted.
 *
 * In the last two states, sending is paused until `approveEncryptionChange`.
 */
export type Encryption = 'unknown' | 'off' | 'on' | 'newKey' | 'downgraded'

/**
 * A change to who can read a chat: the user has a device with a new key, can read the group although
 * no notice has added them, or has an account that has become or is no longer encrypted.
 */
export type KeyChange = 'newDevice' | 'newMember' | 'enabled' | 'disabled'

/** The number that two users compare to make sure that nobody else can read their chats. */
export interface SafetyNumber {
  /** 60 digits, which are the same for both users. Show them in groups of 5, and as a QR code. */
  digits: string
  /** Whether the user has confirmed the number on this device, and no device was added since. */
  isVerified: boolean
  /** Number of the other user's devices that it covers. Show it, so that they can check it. */
  deviceCount: number
  /** Number of this user's devices that it covers. */
  ownDeviceCount: number
}

/** Changes to a chat. All but the draft reach the user's other devices. */
export interface ChatPatch {
  draft?: string
  isPinned?: boolean
  isMuted?: boolean
  isArchived?: boolean
  /** False accepts a message request. */
  isMessageRequest?: boolean
}

/** Identifies a message on this device. A {@link Message} can be used as one. */
export interface MessageKey {
  /** The id of the user or group. */
  chat: string
  /** Identifies the message within its chat on this device. Never changes. */
  localId: number
}

/** A stored message or system event. */
export interface Message extends MessageKey {
  /**
   * Position in the chat, which ascends with time. Compare it with `<`; do not parse it. It changes
   * when a queued message is accepted, and then gives the same order on all devices.
   */
  sortKey: string
  /** The id that the sending device chose. */
  id: string
  /** The sender's user id. Empty in `SYSTEM_CHAT`. */
  author: string
  /** Whether this user sent the message, from any device. */
  isOwn: boolean
  /** Time at which the message was written. */
  timestampMs: number
  /** The text, a file's caption, or a custom message's fallback. Empty for other content. */
  text: string
  content: Content
  /** Set only for this user's own messages. */
  status?: DeliveryStatus
  /** Whether the message may have expired unnoticed, because this device missed receipts. */
  isStatusUnknown: boolean
  /** Group members whose queues were full, or who could not decrypt the message. */
  notDeliveredTo: string[]
  isEdited: boolean
  isUnread: boolean
  /** Whether the message is history, for which the app should not alert the user. */
  isImported: boolean
  /**
   * Whether the message was encrypted end to end. In an encrypted chat, mark a message that was not,
   * because the server could have written it. It is false while the message is queued.
   */
  isEncrypted: boolean
  /** The message that this one replies to. */
  reply?: Quote
  /** Emoji by user id. */
  reactions: Record<string, string>
  /**
   * Identifies the message on all devices, together with its author. Unset until it is accepted.
   */
  messageRef?: Cursor
  /** Position in this user's queue. Unset for messages that this device has sent. */
  queuePosition?: Cursor
  /**
   * The server's time when the author's device first sent the message. Unset until it is accepted.
   */
  sentAtMs?: number
}

/** A position in a user's queue or in a group. */
export interface Cursor {
  /** Increases when the account or group is deleted and created again. */
  incarnation: number
  seq: number
}

/** The kind of a message, and its details. */
export type Content =
  | { type: 'text'; text: string }
  | { type: 'file'; file: FileMetadata; text: string }
  /**
   * A message of a type that an app defines. Show `text` if you do not know `customType`. Any user
   * can send any payload, so validate it.
   */
  | { type: 'custom'; customType: string; payload: string; text: string }
  /** The message was deleted for everyone. */
  | { type: 'deleted'; isBySelf?: boolean }
  /** The message was edited or deleted before it arrived. The edit or deletion follows. */
  | { type: 'redacted' }
  /** A message that is invalid, or that only a newer client can display. */
  | { type: 'unsupported' }
  /**
   * An encrypted message that this device cannot read, usually because it was sent before this
   * device was added. Unless another device has read it, its sender sees that it was not delivered.
   */
  | { type: 'undecryptable' }
  /** The keys of the message's author have changed. Only this device has the message. */
  | { type: 'keysChanged'; change: KeyChange }
  /** The message's author has changed the group. The optional fields are set if they changed. */
  | {
      type: 'groupChanged'
      name?: string
      onlyAdminsPost?: boolean
      /** The end of this user's mute, or 0 if it was lifted; see {@link Group.muteEndsMs}. */
      muteEndsMs?: number
      added: string[]
      removed: string[]
      /** The members whose role has changed. */
      roles: GroupMember[]
      hasNewAvatar: boolean
    }
  /**
   * Messages have expired or were evicted before this device received them. With `isRollback`, the
   * server was rolled back, so messages may or may not be missing. Only in `SYSTEM_CHAT`.
   */
  | { type: 'gap'; isRollback?: boolean }
  /**
   * A change to this user's account. `device` is the name of the device concerned, and is empty if
   * an administrator made the change. Only in `SYSTEM_CHAT`.
   */
  | { type: 'accountChanged'; change: AccountChange; device: string }

/** A security-relevant change to the user's account. */
export type AccountChange =
  'deviceAdded' | 'deviceRemoved' | 'lockSet' | 'lockRemoved' | 'signedInAgain'

/**
 * The progress of an outgoing message: `queued` (stored on this device), `accepted` (fsynced on a
 * majority of replicas), then `delivered` and `read`, or `expired` if it was not delivered in time or
 * could not be decrypted. It never moves backward.
 */
export type DeliveryStatus =
  | { type: 'queued' | 'accepted' | 'delivered' | 'read' | 'expired' }
  /** With `POLICY_VIOLATION`, `reason` is the text that the app's backend has given for the user. */
  | { type: 'rejected'; code: Code; reason?: string }
  /**
   * This device was removed from its account before the server responded, so the message may or may
   * not have been accepted. It is never resent automatically.
   */
  | { type: 'unknown' }

/** The metadata of a message's file. */
export interface FileMetadata {
  /** The file's id on the server. Empty until the upload is complete. */
  id: string
  /** The name, without path separators or characters that could disguise the extension. */
  name: string
  /**
   * The media type. Once the file is downloaded, it starts with `image/` if, and only if, the bytes
   * are an image that is safe to decode.
   */
  mimeType: string
  sizeBytes: number
  /** SHA-256 of the content. */
  digest?: Uint8Array
  /** A small image to display until the file is downloaded. */
  thumbnail?: Uint8Array
  /** Image dimensions in pixels. Either both or neither are set. */
  width?: number
  height?: number
  /** Length of audio or video. */
  durationMs?: number
  /** Set for a voice message: up to 64 amplitudes from 0 to 255. */
  waveform?: Uint8Array
  /** The key with which the content is encrypted on the server. */
  key?: Uint8Array
  /** Whether the content is on this device. */
  isDownloaded?: boolean
  /** Whether the server no longer has the file. */
  isExpired?: boolean
}

/** A file to send. It is sent unchanged; `prepareImage` strips a photo's GPS metadata. */
export interface Attachment
  extends Pick<FileMetadata, 'thumbnail' | 'width' | 'height' | 'durationMs' | 'waveform'> {
  /** A `Blob` or `File` with the bytes and their media type. */
  content: { readonly type: string; readonly name?: string; arrayBuffer(): Promise<ArrayBuffer> }
  /** The name that recipients see. Defaults to that of a `File`. */
  name?: string
  /** The caption. */
  text?: string
}

/** The current state of a quoted message. Deleting that message also empties the quote. */
export interface Quote {
  author: string
  /** Its local id, if it is or was on this device. */
  localId?: number
  messageRef?: Cursor
  /** Its id, if the reply was encrypted and has named it. */
  id?: string
  /** Its text or caption. */
  text: string
  file?: FileMetadata
  isDeleted: boolean
}

/**
 * Anything that can be sent, as a value: a bot's handler returns one. An empty `emoji` removes the
 * reaction.
 */
export type Draft =
  | { type: 'text'; text: string; replyTo?: MessageKey }
  | { type: 'custom'; customType: string; payload: string; text: string; replyTo?: MessageKey }
  | ({ type: 'file'; replyTo?: MessageKey } & Attachment)
  | { type: 'reaction'; emoji: string; target: MessageKey }
  | { type: 'edit'; text: string; target: MessageKey }
  | { type: 'deletion'; target: MessageKey }

/**
 * An action that the server rejected after its call had returned. A reaction, edit or deletion has
 * been undone, and chat settings stay on this device. A rejected message has a `status` instead.
 */
export interface Failure {
  /** Identifies the failure for `dismissFailure`. */
  id: number
  chat: string
  action: FailedAction
  /** The message concerned, if it is on this device. */
  localId?: number
  code: Code
  /** With `POLICY_VIOLATION`, the text that the app's backend has given for the user. */
  reason?: string
}

/** The kind of action that has failed. */
export type FailedAction = 'reaction' | 'edit' | 'deletion' | 'chatSettings'

/** The notifications that an app should show. */
export interface SyncResult {
  /** Whether the waiting messages have been received. Always true for `takeNotifications`. */
  isComplete: boolean
  /** Number of unread messages in the chats that are not muted. */
  badgeCount: number
  /** All notifications that should be visible, newest first. Remove any others. */
  notifications: ChatNotification[]
}

/** The unread messages of a chat that is not muted. */
export interface ChatNotification {
  /** The id of the user or group, which also identifies the notification. */
  chat: string
  /** The chat's display name. For a stranger, it includes their address. */
  title: string
  isGroup: boolean
  /** Whether a stranger started the chat. */
  isMessageRequest: boolean
  /** Number of unread messages. */
  unread: number
  /** Whether it has a message that no earlier call has returned. If not, update it silently. */
  isNew: boolean
  /** The last 1 to 8 unread messages, oldest first. */
  messages: NotifiedMessage[]
}

/** A message in a notification. */
export interface NotifiedMessage {
  /** The author's display name. */
  authorName: string
  message: Message
}

/** A transfer of chats between this device and another device of the same user. */
export interface HistoryTransfer {
  /** Identifies the transfer on both devices. */
  id: string
  /** Whether this is the device that has the chats. */
  isSender: boolean
  state: HistoryState
  /** The name that the receiving device gives itself. */
  receiverName: string
  /** Whether the other device has proved that it knows the QR code, which replaces `digits`. */
  isAuthenticated: boolean
  /** Six digits, from `verifying` on. Keep showing them until the other device has confirmed. */
  digits?: string
  /** From 0 to 1. */
  progress: number
  /** The code with which the server rejected an upload or download, if it did. */
  errorCode?: Code
  /** Whether the transfer failed because this device's storage is full. */
  isStoreFull?: boolean
  /** Whether another device has asked at about the same time. One of them may be a stranger's. */
  isContested?: boolean
  /** Whether this device asked with a QR code. Do not offer to retry with the weaker digits. */
  hasLinkSecret?: boolean
}

/**
 * A step of a history transfer.
 *
 * - `requested`: waiting for the user to approve on the sender.
 * - `offered`: the sender is waiting for the receiver's public key.
 * - `verifying`: waiting for the user to compare the digits with those on the other device.
 * - `transferring`: parts are being sent or received.
 * - `done`, `canceled` and `failed` are final.
 */
export type HistoryState =
  'requested' | 'offered' | 'verifying' | 'transferring' | 'done' | 'canceled' | 'failed'

/** The state of the session, which all tabs share. */
export type ConnectionState =
  | { type: 'signedOut' }
  /** The client is connecting, and no attempt has failed yet. */
  | { type: 'connecting' }
  | { type: 'online' }
  /** The network has failed. The client keeps retrying. */
  | { type: 'offline' }
  /** The store cannot be written. Messages wait on the server, and the client keeps retrying. */
  | { type: 'storeFailed'; isFull: boolean }
  /** The server has ended the session, for example with `REGISTERED_ELSEWHERE` or `SUSPENDED`. */
  | { type: 'ended'; code: Code }

/** A notification for subscribers, in all tabs. */
export type RoostEvent =
  /** Stored data has changed. Read again what the event names; the rest is as it was. */
  | {
      type: 'changed'
      /** The chats whose list entry, profile, messages or failures have changed. */
      chats: string[]
      /** The messages that were added, changed or removed. */
      messages: MessageKey[]
      profiles: string[]
      groups: string[]
    }
  /** A new message from another user has been stored. History does not cause this event. */
  | { type: 'message'; message: Message }
  /** An action has failed. `getFailures` returns it until it is dismissed. */
  | { type: 'failed'; failure: Failure }
  /** Anything may have changed, because `account` has. */
  | { type: 'reload' }
  | { type: 'connection'; state: ConnectionState }
  /** A user has started or stopped typing. The second event can be lost, so use a timeout. */
  | { type: 'typing'; chat: string; user: string; isTyping: boolean }
  /** A user's presence has changed. `isOnline` is true if any of their devices is online. */
  | { type: 'presence'; user: string; isOnline: boolean }
  /** A file's upload or download has advanced, from 0 to 1. */
  | { type: 'progress'; chat: string; localId: number; fraction: number }
  /** The export or import of an archive file has advanced, from 0 to 1. */
  | { type: 'archiveProgress'; fraction: number }
  /** A history transfer has changed. */
  | { type: 'history' }
