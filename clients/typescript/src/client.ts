/**
 * The Roost client for browsers and Node.js: chats, messages and delivery status.
 *
 * Outgoing messages are stored locally before they are sent, and incoming messages before they are
 * acknowledged, so both survive the loss of the page, the connection or any node. All reads come
 * from the local store; use `subscribe` to be notified of changes.
 *
 * This file declares and documents the API. The modules in `client/` implement it, one per topic.
 */

import { type AccountsClient, ServerError } from './accounts.js'
import type { BotReply } from './bot.js'
import type { ChatPatch } from './client/chats.js'
import * as chats from './client/chats.js'
import * as contacts from './client/contacts.js'
import { ClientContext, type RoostEvent, type RoostOptions } from './client/context.js'
import * as files from './client/files.js'
import * as historyTransfers from './client/history_transfers.js'
import type { Attachment } from './client/messages.js'
import * as messages from './client/messages.js'
import type { PinRequest } from './client/sign_in.js'
import * as signIn from './client/sign_in.js'
import type { ChatView, MessageView } from './client/views.js'
import type { HistoryTransfer } from './core/history_rows.js'
import { migrate } from './core/migrations.js'
import type { Draft } from './core/outbox.js'
import {
  type Account,
  type CachedProfile,
  type Chat,
  getMetadata,
  type Message,
} from './core/store.js'
import type { FoundContact } from './gen/roost/accounts/v1/accounts_pb.js'
import type { History } from './history/index.js'
import type { ConnectionState } from './tab_leader.js'

export { isAppUser, toAppId, toRoostId, userIdFromToken } from './app_ids.js'
export { IncompleteLookupError } from './client/contacts.js'
export { ArchiveError, PASSPHRASE_LENGTH_MIN } from './history/error.js'
export type {
  Attachment,
  BotReply,
  ChatView,
  History,
  HistoryTransfer,
  MessageView,
  PinRequest,
  RoostEvent,
  RoostOptions,
}
export { ServerError }

/**
 * A client for one device of one user. Create it with the package's `open` function.
 *
 * Every method that uses the local store rejects if the store fails; see `isStoreFull`.
 */
export class Roost {
  /**
   * The account API: groups, profiles, devices and contacts. Its methods reject with {@link
   * ServerError}.
   */
  readonly accounts: AccountsClient
  readonly #context: ClientContext

  private constructor(options: RoostOptions, account: Account | undefined) {
    this.#context = new ClientContext(options, account)
    this.accounts = this.#context.accounts
  }

  /**
   * Opens a client on a store and connects if the store has an account. Most callers use the `open`
   * function of the package instead.
   *
   * @throws Error if the store cannot be read, or was written by a newer SDK.
   */
  static async open(options: RoostOptions): Promise<Roost> {
    await migrate(options.store)
    const account = await options.store.read((tx) => getMetadata(tx, 'account'))
    const nodes = options.nodes.map((node) => node.replace(/\/$/, ''))
    return new Roost({ ...options, nodes }, account)
  }

  /** This device's credentials, or `undefined` while signed out. */
  get account(): Account | undefined {
    return this.#context.account
  }

  /** The connection state, which all tabs share. */
  get connection(): ConnectionState {
    return this.#context.connection
  }

  /** Whether this device has been removed from its account. */
  get isRemoved(): boolean {
    return this.#context.isRemoved
  }

  /**
   * Calls `listener` on every event, including changes made by other tabs.
   *
   * @returns A function that unsubscribes.
   */
  subscribe(listener: (event: RoostEvent) => void): () => void {
    return this.#context.subscribe(listener)
  }

  /**
   * Sends a verification PIN by SMS.
   *
   * @param country ISO 3166-1 alpha-2 code, for a number without a country code.
   * @throws {@link ServerError} `INVALID` for a malformed number, `SIGN_UP_DISABLED` if the server
   *   does not send PINs to that number, or `TOO_MANY_REQUESTS`.
   */
  requestPin(phone: string, country = ''): Promise<PinRequest> {
    return signIn.requestPin(this.#context, phone, country)
  }

  /**
   * Verifies a PIN and makes this the account's only device.
   *
   * While `isRemoved` is true, this method and `linkDevice` sign the same user back in and keep the
   * chats.
   *
   * @param lock The registration lock code, if the account has one.
   * @throws {@link ServerError} `WRONG_PIN`, `PIN_EXPIRED`, or `LOCKED` if the lock code is missing
   *   or wrong.
   * @throws Error if the device is already signed in or the store belongs to another user.
   */
  signUp(request: PinRequest, pin: string, deviceName: string, lock = ''): Promise<Account> {
    return signIn.signUp(this.#context, request, pin, deviceName, lock)
  }

  /**
   * Adds this device to an account, using a link code from another device.
   *
   * @param country ISO 3166-1 alpha-2 code, if `phone` is in national format.
   * @throws {@link ServerError} if the code is rejected or no node is reachable.
   * @throws Error if the device is already signed in or the store belongs to another user.
   */
  linkDevice(phone: string, code: string, deviceName: string, country = ''): Promise<Account> {
    return signIn.linkDevice(this.#context, phone, code, deviceName, country)
  }

  /**
   * Signs in one of your application's users with a token issued by your backend.
   *
   * The token is sent to the server only if the store has no device yet or its device was removed.
   * Existing chats are kept. Give each user their own store:
   * `open({ name: userIdFromToken(token) })`.
   *
   * @param name The device name. A suffix is appended, because names are unique within an account.
   * @throws {@link ServerError} if the token is rejected or no node is reachable.
   * @throws Error if the token is malformed or the store belongs to another user.
   */
  signInWithToken(token: string, name: string): Promise<Account> {
    return signIn.signInWithToken(this.#context, token, name)
  }

  /**
   * Removes this device from its account and deletes all local data, including the device key.
   *
   * @returns False if the server did not confirm the removal within 5 s. Local data is deleted
   *   anyway, but the account lists the device until another device removes it.
   */
  signOut(): Promise<boolean> {
    return signIn.signOut(this.#context)
  }

  /**
   * Loads the API that moves chats to another device or to an encrypted file.
   *
   * @throws Error if the device is not signed in or the code cannot be loaded.
   */
  history(): Promise<History> {
    return historyTransfers.history(this.#context)
  }

  /** Returns this device's history transfers, oldest first. A `history` event reports changes. */
  getHistoryTransfers(): Promise<HistoryTransfer[]> {
    return historyTransfers.getHistoryTransfers(this.#context)
  }

  /**
   * Returns the numbers in `phones` that belong to an account.
   *
   * @param country ISO 3166-1 alpha-2 code for numbers without a country code. Defaults to the
   *   user's own country.
   * @throws {@link ServerError} if the server rejects the request or no node is reachable. After
   *   the first 1,000 numbers, it is an {@link IncompleteLookupError} with the partial result.
   */
  findContacts(phones: string[], country = ''): Promise<FoundContact[]> {
    return contacts.findContacts(this.#context, phones, country)
  }

  /**
   * Blocks or unblocks a user. A blocked user cannot message the signed-in user or see their
   * presence or typing notifications.
   *
   * @throws {@link ServerError} if the server rejects the request or no node is reachable.
   */
  setBlocked(user: string, isBlocked: boolean): Promise<void> {
    return contacts.setBlocked(this.#context, user, isBlocked)
  }

  /** Whether the server accepts reports. False if this device has never connected. */
  async canReport(): Promise<boolean> {
    return (await this.#context.store.read((tx) => getMetadata(tx, 'acceptsReports'))) ?? false
  }

  /**
   * Reports a user or a received message to the moderators. For a message, they get its text, file
   * name and thumbnail. The reported user is not notified.
   *
   * @param reason At most 1,024 bytes.
   * @throws {@link ServerError} with `FORBIDDEN` unless {@link canReport} is true, with
   *   `TOO_MANY_REQUESTS` after 30 reports in an hour, or if no node is reachable.
   * @example await roost.report(message, 'spam')
   */
  report(target: string | Message, reason: string): Promise<void> {
    return contacts.report(this.#context, target, reason)
  }

  /**
   * Grants or revokes another user's permission to see this user's presence. The choice syncs to
   * all of this user's devices.
   *
   * @throws {@link ServerError} if the server rejects the request or no node is reachable.
   */
  setPresenceShared(user: string, isShared: boolean): Promise<void> {
    return contacts.setPresenceShared(this.#context, user, isShared)
  }

  /**
   * Adds a user to the contact list under a name that only this user's devices see. With an empty
   * name, the user's own name is displayed again. Also accepts their message request.
   *
   * @throws {@link ServerError} if the name exceeds 128 bytes or no node is reachable.
   */
  setContactName(user: string, name: string): Promise<void> {
    return contacts.setContactName(this.#context, user, name)
  }

  /**
   * Removes a user from the contact list on all devices, which also ends the sharing of presence.
   * The chat stays. Writing to the user makes them a contact again.
   *
   * @throws {@link ServerError} if no node is reachable.
   */
  removeContact(user: string): Promise<void> {
    return contacts.removeContact(this.#context, user)
  }

  /** Returns the users in the contact list, and those that this user has chatted with. */
  getContacts(): Promise<CachedProfile[]> {
    return contacts.getContacts(this.#context)
  }

  /** Returns what this device knows about a user or group, without asking the server. */
  getCachedProfile(id: string): Promise<CachedProfile | undefined> {
    return this.#context.store.read((tx) => tx.get('profiles', id))
  }

  /**
   * Returns how long the server retains delivered messages, in milliseconds. Returns 0 if it
   * deletes them on delivery, or if this device has never connected.
   */
  async getServerHistoryMs(): Promise<number> {
    return (await this.#context.store.read((tx) => getMetadata(tx, 'serverHistoryMs'))) ?? 0
  }

  /** Returns all chats: pinned ones first, then by most recent activity. */
  getChats(): Promise<ChatView[]> {
    return chats.getChats(this.#context)
  }

  /** Returns the chat with a user or group, or an empty one if nothing is stored yet. */
  getChat(id: string): Promise<ChatView> {
    return chats.getChat(this.#context, id)
  }

  /** Refetches the name and avatar of a user or group. They are otherwise cached for an hour. */
  refreshProfile(id: string): void {
    this.#context.profiles.fetchIfStale(id, undefined)
  }

  /**
   * Returns the last `limit` messages of a chat, oldest first.
   *
   * @param before Only return messages whose `sortKey` is less than this.
   */
  getMessages(chat: string, limit: number, before = Infinity): Promise<MessageView[]> {
    return messages.getMessages(this.#context, chat, limit, before)
  }

  /**
   * Returns up to `limit` messages of a chat, oldest first, starting at the sort key `from`
   * (inclusive).
   */
  getMessagesFrom(chat: string, from: number, limit: number): Promise<MessageView[]> {
    return messages.getMessagesFrom(this.#context, chat, from, limit)
  }

  /**
   * Returns the `max` most recent messages whose text and file name contain every word of
   * `query`, ignoring case and accents. Stops early if `signal` is aborted.
   *
   * @param chat Searches only this chat.
   */
  search(query: string, max: number, signal?: AbortSignal, chat?: string): Promise<MessageView[]> {
    return messages.search(this.#context, query, max, signal, chat)
  }

  /**
   * Stores a message or file in the outbox and sends it as soon as there is a connection. Resolves
   * once it is stored; the outcome is reported in {@link Message.status}.
   *
   * @param options.clearDraft Also clears the chat's stored draft, in the same transaction.
   * @throws {@link DeviceRemovedError} if the device was removed from its account.
   * @throws {@link InvalidContentError} if a field of the draft is malformed or too long.
   * @throws {@link NotSentYetError} if a reply or reaction refers to a message that the server has
   *   not accepted yet. A queued message can be edited and deleted.
   * @throws Error if the device is not signed in, `chat` is `SYSTEM_CHAT`, or the store fails (see
   *   `isStoreFull`).
   */
  send(
    chat: string,
    draft: Draft | Attachment | string,
    options: { clearDraft?: boolean } = {},
  ): Promise<void> {
    return messages.send(this.#context, chat, draft, options)
  }

  /**
   * Calls `handler` for each incoming message that has text, and sends its return value as the
   * reply. After a crash, the handler may run again for a message, but only one reply is sent.
   *
   * No reply is sent if the handler returns nothing, throws, or takes longer than 5 minutes. Up to
   * 64 chats are handled concurrently, each in order. Replies from other bots are not passed to the
   * handler.
   *
   * @returns A function that stops the handler.
   */
  onMessage(handler: (message: MessageView) => BotReply | Promise<BotReply>): () => void {
    return messages.onMessage(this.#context, handler)
  }

  /**
   * Resends a message whose status is `rejected`, `expired` or `unknown` as a new message. Does
   * nothing for any other status.
   *
   * @throws {@link DeviceRemovedError} if the device was removed from its account.
   * @throws {@link NotSentYetError} if it replies to a message that the server has not accepted.
   * @throws Error if the device is not signed in.
   */
  resend(message: Message): Promise<void> {
    return messages.resend(this.#context, message)
  }

  /** Returns the file of a message, or `undefined` if it is not on this device. */
  getFile(message: Pick<Message, 'chat' | 'sortKey'>): Promise<Blob | undefined> {
    return files.getFile(this.#context, message)
  }

  /**
   * Queues the file of a message for download. Images and voice messages are downloaded
   * automatically.
   *
   * @throws Error if the device is not signed in.
   */
  download(message: Message): Promise<void> {
    return files.download(this.#context, message)
  }

  /** Stops a download, and discards the part that has arrived. `download` starts it again. */
  cancelDownload(message: Message): Promise<void> {
    return files.cancelDownload(this.#context, message)
  }

  /** Turns automatic downloads on or off for later messages. The setting is stored. */
  setAutoDownload(isEnabled: boolean): Promise<void> {
    return files.setAutoDownload(this.#context, isEnabled)
  }

  /**
   * Frees the space of a message's file, and keeps the message. This may be the last copy: the
   * server deletes a file once all devices have downloaded it.
   *
   * @returns False, and keeps the file, if the message is queued or can be resent.
   */
  evictFile(message: Message): Promise<boolean> {
    return files.evictFile(this.#context, message)
  }

  /**
   * Deletes a message on this device only. A queued message is withdrawn: it is never sent, or is
   * deleted for everyone if the server turns out to have it.
   *
   * @throws Error if the device is not signed in.
   */
  deleteLocally(message: Pick<Message, 'chat' | 'sortKey'>): Promise<void> {
    return messages.deleteLocally(this.#context, message)
  }

  /**
   * Deletes all messages of a chat on all of the user's devices, and withdraws the unsent ones.
   * Messages that this device has not received yet are kept.
   *
   * @param as Stored in {@link Chat.emptiedAs}. `deleted` also removes the draft and the pin.
   * @throws Error if the device is not signed in.
   */
  clearChat(chat: string, as: Chat['emptiedAs'] = 'cleared'): Promise<void> {
    return chats.clearChat(this.#context, chat, as)
  }

  /**
   * Marks all messages of a chat as read, on all of the user's devices.
   *
   * @throws Error if the device is not signed in.
   */
  markRead(chat: string): Promise<void> {
    return chats.markRead(this.#context, chat)
  }

  /**
   * Updates the state of a chat. `isMessageRequest: false` accepts a message request. That,
   * `isPinned`, `isMuted` and `isArchived` reach the user's other devices, and the last change
   * wins.
   */
  updateChat(chat: string, patch: ChatPatch): Promise<void> {
    return chats.updateChat(this.#context, chat, patch)
  }

  /** Sends a best-effort typing notification to a user or group. */
  sendTyping(chat: string, isTyping: boolean): void {
    this.#context.broadcast({ type: 'send-typing', chat, isTyping })
  }

  /**
   * Whether a user is online. Always false if their presence is not visible to this user. See
   * `requestPresence`.
   */
  isOnline(user: string): boolean {
    return this.#context.presence.isOnline(user)
  }

  /**
   * Sends the signed-in user's presence to `user` and requests theirs. The response arrives as a
   * `presence` event.
   */
  requestPresence(user: string): void {
    this.#context.presence.request(user)
  }

  /** Sets whether the user is active in this tab, and notifies subscribed contacts. */
  setPresence(isPresent: boolean): void {
    this.#context.presence.set(isPresent)
  }

  /** Returns the number of outgoing messages that are uploading or awaiting a server response. */
  pendingCount(): Promise<number> {
    return messages.pendingCount(this.#context)
  }

  /**
   * Reconnects immediately, or pings the server if already connected. Call it when connectivity is
   * restored or the page becomes visible.
   */
  reconnect(): void {
    this.#context.reconnect()
  }

  /** Disconnects, stops all message handlers and closes the store. Unsent messages are kept. */
  close(): void {
    this.#context.close()
  }
}
