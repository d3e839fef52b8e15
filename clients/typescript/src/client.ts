/**
 * The Roost client for browsers and Node.js.
 *
 * Outgoing messages are stored locally before they are sent, and incoming messages before they are
 * acknowledged, so both survive the loss of the page, the connection or any node. All reads come
 * from the local store; use `subscribe` to be notified of changes.
 *
 * This file declares and documents the API. The modules in `client/` implement it, one per topic.
 */

import type { AccountsClient } from './accounts.js'
import * as account from './client/account.js'
import * as chats from './client/chats.js'
import * as contacts from './client/contacts.js'
import { ClientContext, type RoostOptions } from './client/context.js'
import * as trust from './client/encryption.js'
import * as files from './client/files.js'
import * as groups from './client/groups.js'
import * as history from './client/history_transfers.js'
import * as messages from './client/messages.js'
import * as notifications from './client/notifications.js'
import * as signIn from './client/sign_in.js'
import type {
  Account,
  Attachment,
  Chat,
  ChatPatch,
  ConnectionState,
  DeviceList,
  Draft,
  Encryption,
  Failure,
  Group,
  GroupPatch,
  GroupReceipts,
  HistoryTransfer,
  LinkCode,
  Message,
  MessageKey,
  PinRequest,
  Profile,
  ProfilePatch,
  PushService,
  RoostEvent,
  SafetyNumber,
  SyncResult,
} from './core/types.js'

export { isAppUser, toAppAddress, toAppId, toRoostId, userIdFromToken } from './app_ids.js'
export { getText, isImage, mediaKind } from './core/body.js'
export { type CallEntry, getCallEntry } from './core/call_entry.js'
export { isEmoji, WAVEFORM_LENGTH_MAX } from './core/content.js'
export * from './core/errors.js'
export { PASSPHRASE_LENGTH_MIN } from './core/history_state.js'
export { isAppGroup, isGroup, isServiceAccount, needsConsent, SYSTEM_CHAT } from './core/ids.js'
export type * from './core/types.js'
/** The error codes of `docs/reference/protocol.md`. */
export { Code } from './gen/roost/v1/messaging_pb.js'
export type { RoostOptions }

/**
 * One device's chats and its session with the cluster. Create it with the package's `open`.
 *
 * Every call can reject with `StorageError`, and every change with `NotSignedInError`. A call that
 * is described as a *request* needs the network. It can also reject with `DeviceRemovedError`, or
 * with `ServerError`, whose code is `UNAVAILABLE` while the device is offline. It is safe to repeat
 * after an error. All other calls work offline.
 */
export class Roost {
  /** @internal */
  readonly context: ClientContext

  private constructor(context: ClientContext) {
    this.context = context
  }

  /**
   * Opens a client on a store and connects if the store has an account. Most callers use the `open`
   * function of the package instead.
   *
   * @throws `StorageError` if the store cannot be read, or was written by a newer SDK.
   */
  static async open(options: RoostOptions): Promise<Roost> {
    return new Roost(await ClientContext.open(options))
  }

  /**
   * The raw account RPCs, for tests that send what the SDK would not.
   *
   * @internal
   */
  get accounts(): AccountsClient {
    return this.context.accounts
  }

  /** This device's account, or `undefined` while signed out. A `reload` event reports changes. */
  get account(): Account | undefined {
    return this.context.account
  }

  /** The state of the session. A `connection` event reports changes. */
  get connection(): ConnectionState {
    return this.context.connection
  }

  /**
   * Calls `listener` on every event, including changes made by other tabs. Subscribe before you
   * read, so that you do not miss a change.
   *
   * @returns A function that unsubscribes.
   */
  subscribe(listener: (event: RoostEvent) => void): () => void {
    return this.context.subscribe(listener)
  }

  /**
   * Calls `listener` for each `message` event. It does not mark the message as read, and does not
   * see messages that arrived earlier. For a bot, use `startBot` from `roost-sdk-js/bot`.
   *
   * @returns A function that unsubscribes.
   */
  onMessage(listener: (message: Message) => void): () => void {
    return this.subscribe((event) => event.type === 'message' && listener(event.message))
  }

  /**
   * Reconnects immediately, or pings the server if already connected. In a browser, `open` arranges
   * for this when connectivity is restored or the page becomes visible.
   */
  reconnect(): void {
    this.context.reconnect()
  }

  /** Disconnects, stops all bots and closes the store. Unsent messages are kept; see `flush`. */
  close(): void {
    this.context.close()
  }

  // Account and devices

  /**
   * Requests a PIN by SMS.
   *
   * @param country ISO 3166-1 alpha-2 code, for a number without a country code.
   * @throws `ServerError` with `INVALID`, `SIGN_UP_DISABLED` or `TOO_MANY_REQUESTS`.
   */
  requestPin(phone: string, country = ''): Promise<PinRequest> {
    return signIn.requestPin(this.context, phone, country)
  }

  /**
   * Verifies a PIN and makes this the account's only device. Like the other ways to sign in, it is
   * a request, and keeps the chats of a device that was removed.
   *
   * @throws `ServerError` with `WRONG_PIN`, `PIN_EXPIRED`, or `LOCKED` unless `lockCode` opens an
   *   active registration lock.
   * @throws `InvalidError` if the device is signed in or the store belongs to another user.
   */
  signUp(request: PinRequest, pin: string, deviceName: string, lockCode = ''): Promise<Account> {
    return signIn.signUp(this.context, request, pin, deviceName, lockCode)
  }

  /**
   * Adds this device to an account, with a code from `createLinkCode` on another device.
   *
   * @param country ISO 3166-1 alpha-2 code, if `phone` is in national format.
   * @throws `ServerError` with `WRONG_PIN`, `PIN_EXPIRED`, `TOO_MANY_DEVICES`, or `ALREADY_EXISTS`
   *   if another device has this name.
   * @throws `InvalidError` as for `signUp`.
   */
  linkDevice(phone: string, code: string, deviceName: string, country = ''): Promise<Account> {
    return signIn.linkDevice(this.context, phone, code, deviceName, country)
  }

  /**
   * Signs in one of your app's users with a JWT from your backend. Does nothing if that user is
   * signed in. Give each user their own store: `open({ name: userIdFromToken(token) })`.
   *
   * @param deviceName A suffix is appended, because names are unique within an account.
   * @throws `ServerError` if the token is rejected.
   * @throws `InvalidError` if the token is malformed or the store belongs to another user.
   */
  signInWithToken(token: string, deviceName: string): Promise<Account> {
    return signIn.signInWithToken(this.context, token, deviceName)
  }

  /**
   * Removes this device from its account and deletes all local data, even offline.
   *
   * @returns False if the server has not confirmed the removal within 5 s. The SDK then completes
   *   it whenever this store is open and online.
   */
  signOut(): Promise<boolean> {
    return signIn.signOut(this.context)
  }

  /**
   * Requests the deletion of the account, and then deletes all local data.
   *
   * @throws `ServerError` with `LOCKED` unless `lockCode` opens an active registration lock.
   */
  deleteAccount(lockCode = ''): Promise<void> {
    return account.deleteAccount(this.context, lockCode)
  }

  /**
   * Requests a code that `signUp` requires in addition to the PIN. An empty code removes it. An
   * account's first lock takes effect after 7 days, so a thief cannot lock the owner out.
   *
   * @throws `ServerError` with `LOCKED` if `currentCode` is wrong, or `INVALID` unless the new code
   *   has 6 to 64 characters.
   */
  setRegistrationLock(lockCode: string, currentCode = ''): Promise<void> {
    return account.setRegistrationLock(this.context, lockCode, currentCode)
  }

  /** Requests a code with which another device can join this account. */
  createLinkCode(): Promise<LinkCode> {
    return account.createLinkCode(this.context)
  }

  /** Requests the list of the account's devices. */
  listDevices(): Promise<DeviceList> {
    return account.listDevices(this.context)
  }

  /**
   * Requests a new name for a device.
   *
   * @throws `ServerError` with `NOT_FOUND` or `ALREADY_EXISTS`.
   */
  renameDevice(name: string, newName: string): Promise<void> {
    return account.renameDevice(this.context, name, newName)
  }

  /**
   * Requests the removal of the device with this number. Without `wipe`, it succeeds if there is
   * none.
   *
   * @param wipe Makes that device delete its chats as soon as it learns of its removal. Use it for
   *   a lost or shared computer.
   * @throws `ServerError` with `NOT_FOUND` if `wipe` is set, but the device was removed without it.
   */
  removeDevice(number: number, wipe = false): Promise<void> {
    return account.removeDevice(this.context, number, wipe)
  }

  /**
   * Requests push notifications for this device. For Web Push, `token` is the subscription's
   * endpoint.
   *
   * @throws `ServerError` with `INVALID` if the token is malformed or the service is not
   *   configured.
   */
  setPushTarget(service: PushService, token: string): Promise<void> {
    return account.setPushTarget(this.context, service, token)
  }

  // Chats

  /**
   * Returns a page of the chat list: pinned chats first, then by most recent activity.
   *
   * @param after The `sortKey` of the previous page's last chat.
   * @param isArchived Returns only the archived chats, or only the others.
   */
  getChats(limit = Infinity, after?: string, isArchived?: boolean): Promise<Chat[]> {
    return chats.getChats(this.context, limit, after ?? undefined, isArchived ?? undefined)
  }

  /** Returns the chat with a user or group, which is empty if nothing is stored yet. */
  getChat(id: string): Promise<Chat> {
    return this.context.view((views) => views.chat(id))
  }

  /**
   * Returns the number of unread messages in the chats that are not muted, without `SYSTEM_CHAT`.
   */
  getUnreadCount(): Promise<number> {
    return notifications.getUnreadCount(this.context)
  }

  /** Marks all messages of a chat as read, on all of the user's devices. */
  markRead(chat: string): Promise<void> {
    return chats.markRead(this.context, chat)
  }

  /**
   * Changes the state of a chat. All but the draft reach the user's other devices, and the last
   * change wins.
   *
   * @throws `InvalidError` if `chat` is not an id.
   */
  updateChat(chat: string, patch: ChatPatch): Promise<void> {
    return chats.updateChat(this.context, chat, patch)
  }

  /**
   * Deletes all messages of a chat on all of the user's devices, and withdraws the queued ones
   * like `deleteLocally`. Messages that this device has not received yet are kept.
   */
  clearChat(chat: string): Promise<void> {
    return chats.emptyChat(this.context, chat, false)
  }

  /** Clears a chat, and removes it from the list until it has a new message. */
  deleteChat(chat: string): Promise<void> {
    return chats.emptyChat(this.context, chat, true)
  }

  // Messages

  /** Returns a message, or `undefined` if it is not on this device. */
  getMessage(chat: string, localId: number): Promise<Message | undefined> {
    return messages.getMessage(this.context, chat, localId)
  }

  /**
   * Returns the last `limit` messages of a chat, oldest first.
   *
   * @param before Returns only the messages whose `sortKey` is less than this.
   */
  getMessages(chat: string, limit: number, before?: string): Promise<Message[]> {
    return messages.getMessages(this.context, chat, limit, before)
  }

  /** Returns up to `limit` messages of a chat, oldest first, starting at `sortKey` (inclusive). */
  getMessagesFrom(chat: string, sortKey: string, limit: number): Promise<Message[]> {
    return messages.getMessagesFrom(this.context, chat, sortKey, limit)
  }

  /**
   * Returns the newest `limit` messages whose text and file name contain every word of `query`,
   * ignoring case and accents. Stops early if `signal` is aborted.
   *
   * @param chat Searches only this chat.
   */
  search(query: string, limit: number, chat?: string, signal?: AbortSignal): Promise<Message[]> {
    return messages.search(this.context, query, limit, chat, signal)
  }

  /**
   * Stores a text, which is sent once there is a session, even after a restart. Also marks the chat
   * as read, and clears an identical draft.
   *
   * @param text A {@link Draft} can stand for the arguments of any of the methods that send.
   * @returns The message, whose `status` later reports the outcome. For a reaction, edit or
   *   deletion, it is the target.
   * @throws `DeviceRemovedError`.
   * @throws `NotSentYetError` if the server has not accepted `replyTo` yet.
   * @throws `InvalidError` if `chat` is not an id, or `replyTo` is in another chat.
   * @example const message = await roost.send('+4915100000002', 'Hello')
   */
  send(chat: string, text: string | Draft, replyTo?: MessageKey): Promise<Message> {
    return messages.send(this.context, chat, text, replyTo)
  }

  /**
   * Like `send`, for a message of a type that your app defines, such as an order or a location.
   * Clients that do not know `customType` show `text`. Editing it turns it into a plain text.
   *
   * @throws `InvalidError` if `text` is empty, or unless `customType` is 1 to 128 ASCII letters,
   *   digits or characters from `._-:/`.
   */
  sendCustom(
    chat: string,
    customType: string,
    payload: string,
    text: string,
    replyTo?: MessageKey,
  ): Promise<Message> {
    return this.send(chat, { type: 'custom', customType, payload, text }, replyTo)
  }

  /**
   * Like `send`, for a file, which is copied into the store. Later messages in the chat wait for
   * the upload, which `progress` events report.
   *
   * @throws `InvalidError` if the file is empty, or a field of `attachment` is too long.
   */
  sendFile(chat: string, attachment: Attachment, replyTo?: MessageKey): Promise<Message> {
    return this.send(chat, { ...attachment, type: 'file' }, replyTo)
  }

  /**
   * Sets the user's reaction to a message. An empty `emoji` removes it. Like an edit or deletion,
   * it appears at once. If the server rejects it, it is undone and becomes a {@link Failure}.
   *
   * @throws `DeviceRemovedError`, `NotSentYetError`.
   * @throws `InvalidError` if `emoji` is text or the message is deleted.
   */
  async react(message: MessageKey, emoji: string): Promise<void> {
    await this.send(message.chat, { type: 'reaction', emoji, target: message })
  }

  /**
   * Replaces the text or caption of one of the user's own messages, even while it is queued.
   *
   * @throws `DeviceRemovedError`, or `NotSentYetError` if its status is `unknown`.
   * @throws `InvalidError` if the message is deleted, is another user's, or is older than a
   *   registration of this number without its lock.
   */
  async edit(message: MessageKey, text: string): Promise<void> {
    await this.send(message.chat, { type: 'edit', text, target: message })
  }

  /**
   * Deletes a message on all devices, or withdraws a queued one. In a group, an admin can delete
   * any message.
   *
   * @throws The same errors as `edit`.
   */
  async deleteForEveryone(message: MessageKey): Promise<void> {
    await this.send(message.chat, { type: 'deletion', target: message })
  }

  /**
   * Deletes a message on this device only. A queued message is withdrawn: it is never sent, or is
   * deleted for everyone if the server turns out to have it. Deleting an unread message marks its
   * chat as read.
   */
  deleteLocally(message: MessageKey): Promise<void> {
    return messages.deleteLocally(this.context, message)
  }

  /**
   * Replaces a message whose status is `rejected`, `expired` or `unknown` with a new one. Does
   * nothing for any other status.
   *
   * @throws `DeviceRemovedError`.
   * @throws `InvalidError` if the message's content is not on this device.
   */
  resend(message: MessageKey): Promise<void> {
    return messages.resend(this.context, message)
  }

  /** Returns the number of sends and chat settings that the server has not answered yet. */
  pendingCount(): Promise<number> {
    return messages.pendingCount(this.context)
  }

  /**
   * Waits until `pendingCount` is 0. Call it before a script exits. A rejected message is no longer
   * pending, so check its `status`.
   *
   * @returns False if `timeoutMs` elapses or the client is closed first.
   * @throws `NotSignedInError`, `DeviceRemovedError`.
   */
  flush(timeoutMs: number): Promise<boolean> {
    return messages.flush(this.context, timeoutMs)
  }

  /** Returns the last 100 failures that have not been dismissed, oldest first. */
  getFailures(): Promise<Failure[]> {
    return this.context.store.read((tx) => tx.scan('failures'))
  }

  /** Removes a failure from the list, once the user has seen it. */
  dismissFailure(id: number): Promise<void> {
    return messages.dismissFailure(this.context, id)
  }

  // Files

  /** Returns the file of a message, or `undefined` if it is not on this device. */
  getFile(message: MessageKey): Promise<Blob | undefined> {
    return files.getFile(this.context, message)
  }

  /**
   * Queues a message's file for download, which ends with `isDownloaded` or `isExpired`. Images and
   * voice messages of up to 16 MiB are usually downloaded automatically.
   *
   * @throws `InvalidError` if the message has no file.
   */
  download(message: MessageKey): Promise<void> {
    return files.download(this.context, message)
  }

  /** Stops a download, and discards the part that has arrived. `download` starts it again. */
  cancelDownload(message: MessageKey): Promise<void> {
    return files.cancelDownload(this.context, message)
  }

  /** Turns automatic downloads on or off for later messages. The setting is stored. */
  setAutoDownload(isEnabled: boolean): Promise<void> {
    return files.setAutoDownload(this.context, isEnabled)
  }

  /** Returns the size of the stored files in bytes, for each chat that has any. */
  getFileUsage(): Promise<Map<string, number>> {
    return files.getFileUsage(this.context)
  }

  /**
   * Frees the space of a message's file, and keeps the message. **This may be the last copy:** the
   * server deletes a file once all devices have downloaded it.
   *
   * @returns False, and keeps the file, if the message is queued or can be resent.
   */
  evictFile(message: MessageKey): Promise<boolean> {
    return files.evictFile(this.context, message)
  }

  /** Like `evictFile`, for all files of a chat. */
  evictFiles(chat: string): Promise<void> {
    return files.evictFiles(this.context, chat)
  }

  // Encryption

  /**
   * Returns whether a chat is encrypted, and requests its recipient's keys if that is `unknown`.
   * Call it when the user opens a chat. It stays `unknown` if there is no such user.
   */
  getEncryption(chat: string): Promise<Encryption> {
    return trust.getEncryption(this.context, chat)
  }

  /**
   * Resumes a paused chat. `encryption` is the state that the user has accepted, `newKey` or `downgraded`;
   * nothing happens if the chat is in another one by now. The users with new devices are then no
   * longer verified. After `downgraded`, queued messages go out unencrypted.
   */
  approveEncryptionChange(chat: string, encryption: Encryption): Promise<void> {
    return trust.approveEncryptionChange(this.context, chat, encryption)
  }

  /**
   * Requests a user's keys, and returns the safety number of the chat with them. Returns nothing
   * unless both accounts are encrypted and have devices.
   */
  getSafetyNumber(user: string): Promise<SafetyNumber | undefined> {
    return trust.getSafetyNumber(this.context, user)
  }

  /**
   * Marks a user as verified on this device, if `digits` is the current safety number, and returns
   * whether it is. Pass the digits that the user has compared or scanned, or nothing to remove the
   * mark. From then on, a new device of either user pauses their chats.
   *
   * @throws `InvalidError` unless the account is encrypted and `user` is the id of a user.
   */
  setVerified(user: string, digits?: string): Promise<boolean> {
    return trust.setVerified(this.context, user, digits)
  }

  // Groups

  /**
   * Requests a group that the user owns. After an error, the same arguments give the same group.
   *
   * `isEncrypted` defaults to that of the account, and can never change. An encrypted group has at
   * most 256 members, and users whose `getEncryption` is `off` do not join it.
   *
   * @throws `ServerError` with `INVALID` if the name is empty or too long, or an id is malformed,
   *   or with `FORBIDDEN` if only the group is encrypted.
   */
  createGroup(name: string, members: string[], isEncrypted?: boolean): Promise<Group> {
    return groups.createGroup(this.context, name, members, isEncrypted)
  }

  /**
   * Returns a group and its members from the store. It is a request only in the moments before a
   * group's members have first been stored.
   *
   * @throws `ServerError` with `NOT_FOUND` if this device has never seen the user as a member.
   */
  getGroup(group: string): Promise<Group> {
    return groups.getGroup(this.context, group)
  }

  /**
   * Requests changes to a group. Any member can leave; other changes require an admin, and roles an
   * owner.
   *
   * @throws `ServerError` with `FORBIDDEN`, `NOT_FOUND` or `INVALID`.
   * @throws `InvalidError` if the avatar is too large or not a still image.
   */
  changeGroup(group: string, patch: GroupPatch): Promise<void> {
    return groups.changeGroup(this.context, group, patch)
  }

  /**
   * Requests a code with which anyone can join a group, which invalidates the previous one.
   *
   * @throws `ServerError` with `FORBIDDEN` unless the user is an admin.
   */
  createGroupInvite(group: string): Promise<string> {
    return groups.createGroupInvite(this.context, group)
  }

  /**
   * Requests to join a group with an invite code.
   *
   * @throws `ServerError` with `NOT_FOUND` if the code is not valid.
   */
  joinGroup(group: string, code: string): Promise<Group> {
    return groups.joinGroup(this.context, group, code)
  }

  /**
   * Requests the members who have received and read one of the user's own group messages.
   *
   * @throws `NotSentYetError`, or `ServerError` with `NOT_FOUND` after 30 days.
   */
  getGroupReceipts(message: MessageKey): Promise<GroupReceipts> {
    return groups.getGroupReceipts(this.context, message)
  }

  // Profiles, contacts and presence

  /**
   * Returns what this device knows about a user or group. A missing or outdated profile is fetched
   * in the background, and a `changed` event follows.
   */
  getCachedProfile(id: string): Promise<Profile> {
    return this.context.view((views) => views.profile(id))
  }

  /** Fetches a profile again in the background. Profiles are otherwise kept for an hour. */
  refreshProfile(id: string): void {
    this.context.refreshProfile(id)
  }

  /**
   * Requests changes to the user's own profile.
   *
   * @throws `InvalidError` if the avatar is too large or not a still image.
   * @throws `ServerError` with `INVALID` if the name is too long.
   */
  setProfile(patch: ProfilePatch): Promise<void> {
    return contacts.setProfile(this.context, patch)
  }

  /** Returns the users in the contact list, and those that this user has chatted with. */
  getContacts(): Promise<Profile[]> {
    return contacts.getProfilesWith(this.context, 'isContact')
  }

  /** Returns the users that this user has blocked. */
  getBlocked(): Promise<Profile[]> {
    return contacts.getProfilesWith(this.context, 'isBlocked')
  }

  /**
   * Requests the user id of each of the numbers that has an account.
   *
   * @param country ISO 3166-1 alpha-2 code for numbers without a country code. Defaults to the
   *   user's own country.
   * @throws `ServerError` with `TOO_MANY_REQUESTS` if the user's lookup budget is exhausted.
   * @throws `IncompleteLookupError` for any such error after the first 1,000 numbers.
   */
  findContacts(phones: string[], country = ''): Promise<Map<string, string>> {
    return contacts.findContacts(this.context, phones, country)
  }

  /**
   * Requests to list a user under a name of at most 128 bytes, which only this user's devices see.
   * With an empty name, their own is displayed again. Also accepts their message request.
   */
  setContactName(user: string, name: string): Promise<void> {
    return contacts.setContactName(this.context, user, name)
  }

  /**
   * Requests a contact's removal on all devices, which also ends the sharing of presence. The chat
   * stays. Writing to the user makes them a contact again.
   */
  removeContact(user: string): Promise<void> {
    return contacts.removeContact(this.context, user)
  }

  /**
   * Requests to block or unblock a user, who then cannot message this one or see their presence.
   */
  setBlocked(user: string, isBlocked: boolean): Promise<void> {
    return contacts.setBlocked(this.context, user, isBlocked)
  }

  /**
   * Requests that the moderators look at a user, or at one of their messages. They get its text,
   * file name and thumbnail. The reported user is not notified.
   *
   * @param reason At most 1,024 bytes.
   * @throws `ServerError` with `FORBIDDEN` unless `account.canReport`, or `TOO_MANY_REQUESTS`.
   * @throws `InvalidError` if `user` is not the message's author.
   */
  report(user: string, reason: string, message?: Message): Promise<void> {
    return contacts.report(this.context, user, reason, message)
  }

  /** Sends a best-effort typing notification to a user or group. */
  sendTyping(chat: string, isTyping: boolean): void {
    this.context.broadcast({ type: 'send-typing', chat, isTyping })
  }

  /** Sets whether the user is active in this tab, and notifies the subscribed contacts. */
  setPresence(isPresent: boolean): void {
    this.context.presence.set(isPresent)
  }

  /**
   * Whether a user is online. Always false if their presence is not visible to this user. For the
   * user's own id, it tells whether they are active on another device.
   */
  isOnline(user: string): boolean {
    return this.context.presence.isOnline(user)
  }

  /** Sends this user's presence to `user` and asks for theirs, which arrives as an event. */
  requestPresence(user: string): void {
    this.context.presence.request(user)
  }

  /**
   * Requests permission to see a user's presence. They see `isPendingIn`, and answer with
   * `setPresenceShared`.
   */
  subscribeToPresence(user: string): Promise<void> {
    return contacts.subscribeToPresence(this.context, user)
  }

  /**
   * Requests to grant or revoke a user's permission to see this user's presence, on all devices.
   */
  setPresenceShared(user: string, isShared: boolean): Promise<void> {
    return contacts.setPresenceShared(this.context, user, isShared)
  }

  // Notifications

  /**
   * Returns the notifications that should be visible now, and records that the user is alerted of
   * them. Call it after each `changed` event, and make the visible ones match the result.
   */
  takeNotifications(): Promise<SyncResult> {
    return notifications.take(this.context, true)
  }

  /**
   * Like `takeNotifications`, after waiting up to `timeoutMs` for the messages that the server has
   * for this device. Call it in a service worker when a push arrives.
   */
  syncNotifications(timeoutMs: number): Promise<SyncResult> {
    return notifications.sync(this.context, timeoutMs)
  }

  /** Keeps a chat's messages so far out of this device's notifications. They stay unread. */
  dismissNotification(chat: string): Promise<void> {
    return notifications.dismiss(this.context, chat)
  }

  // History. Its code is loaded on first use; see `docs/build/history.md`.

  /** Returns this device's history transfers, oldest first. A `history` event reports changes. */
  getHistoryTransfers(): Promise<HistoryTransfer[]> {
    return history.getHistoryTransfers(this.context)
  }

  /**
   * Asks the user's other devices for their chats, replacing any earlier request.
   *
   * @param linkSecret The secret from the QR code. Without it, the user compares digits. If the
   *   device that answers does not know it, the transfer fails.
   * @throws `InvalidError` if the secret is malformed.
   */
  async requestHistory(linkSecret?: string): Promise<void> {
    await (await history.load(this.context)).request(linkSecret)
  }

  /**
   * Approves another device's request. **Call this only when the user asks for it:** each approval
   * gives an attacker one guess at the digits. Does nothing unless the state is `requested`.
   */
  async approveHistory(id: string): Promise<void> {
    await (await history.load(this.context)).approve(id)
  }

  /**
   * Records that the user sees the same digits on both devices. Each device must confirm. Does
   * nothing unless the state is `verifying`.
   */
  async confirmHistory(id: string): Promise<void> {
    await (await history.load(this.context)).confirm(id)
  }

  /** Declines or stops a transfer, and removes it from the list. Imported messages are kept. */
  async dismissHistory(id: string): Promise<void> {
    await (await history.load(this.context)).dismiss(id)
  }

  /**
   * Returns an encrypted archive of all chats, downloaded files, contacts and chat settings.
   * `archiveProgress` events report the progress.
   *
   * @throws `InvalidError` if the passphrase is shorter than `PASSPHRASE_LENGTH_MIN`.
   */
  async exportHistory(passphrase: string): Promise<Blob> {
    return (await history.load(this.context)).exportFile(passphrase)
  }

  /**
   * Merges an archive from any SDK into this device's chats. If that fails partway, the imported
   * messages are kept, and importing the file again does not duplicate them.
   *
   * @throws `ArchiveError`.
   */
  async importHistory(file: Blob, passphrase: string): Promise<void> {
    await (await history.load(this.context)).importFile(file, passphrase)
  }
}
