/**
 * The Roost client for browsers and Node.js: chats, messages and delivery status.
 *
 * Outgoing messages are stored locally before they are sent, and incoming messages before they are
 * acknowledged, so both survive the loss of the page, the connection or any node. All reads come
 * from the local store; use `subscribe` to be notified of changes.
 */

import { fetchAccount } from './account_sync.js'
import { type AccountsClient, createAccountsClient, ServerError } from './accounts.js'
import { userIdFromToken } from './app_ids.js'
import { Bot, type BotReply } from './bot.js'
import { getText, isImage, mediaKind } from './core/body.js'
import {
  acceptChat,
  changeState,
  clearChatStep,
  flagAfter,
  markCleared,
} from './core/chat_state.js'
import { type HistoryTransfer, isWithheld } from './core/history_state.js'
import { addSignInNotice } from './core/inbox.js'
import { deleteMessage, findReferenced, getOrCreateChat } from './core/messages.js'
import { MIGRATIONS, migrate } from './core/migrations.js'
import {
  abandonInFlight,
  type Draft,
  enqueueMessage,
  enqueueResend,
  type FileDraft,
} from './core/outbox.js'
import { toReportedMessage } from './core/reports.js'
import {
  type Account,
  type CachedProfile,
  type Chat,
  type Content,
  getMetadata,
  type Message,
  PRESENCE_HIDDEN,
  type ReadTransaction,
  type Store,
  setMetadata,
  updateProfile,
  type WriteTransaction,
} from './core/store.js'
import { cancelDownload, enqueueDownload, evictFile } from './core/transfer_state.js'
import type { FoundContact } from './gen/roost/accounts/v1/accounts_pb.js'
import { Subscription } from './gen/roost/v1/messaging_pb.js'
import type { History } from './history/index.js'
import { ProfileFetcher } from './profiles.js'
import { isDeviceRemovedCode, Reconnector } from './reconnect.js'
import type { ConnectionState, LeaderElection, TabMessage } from './tab_leader.js'

export { isAppUser, toAppId, toRoostId, userIdFromToken } from './app_ids.js'
export { ArchiveError, PASSPHRASE_LENGTH_MIN } from './history/error.js'
export { type BotReply, type History, type HistoryTransfer, ServerError }

/** An event passed to {@link Roost.subscribe} listeners. */
export type RoostEvent =
  | Extract<TabMessage, { type: 'changed' | 'typing' | 'presence' | 'progress' | 'connection' }>
  | { type: 'account' }
  | { type: 'history' }

/** A chat with the profile and last message that a chat list displays. */
export interface ChatView extends Chat {
  /** The cached profile of the user or group, once it has been fetched. */
  profile?: CachedProfile
  lastMessage?: MessageView
}

/** A stored message. For a reply, includes the current content of the quoted message. */
export interface MessageView extends Message {
  reply?: Message['reply'] & {
    text: string
    thumbnail?: Uint8Array
    isDeleted?: boolean
    isVoice?: boolean
  }
}

/** A file to send. Its MIME type is `content.type`. */
export interface Attachment extends Omit<FileDraft, 'bytes' | 'mimeType'> {
  content: Blob
}

/** Options for {@link Roost.open}. */
export interface RoostOptions {
  /** Base URLs of the cluster's nodes. */
  nodes: string[]
  /** The local store. The client closes it in {@link Roost.close}. */
  store: Store
  /** Elects the tab that holds the connection. `onMessage` receives messages from other tabs. */
  leaderElection: (onMessage: (message: TabMessage) => void) => LeaderElection
  /** Opens a WebSocket. Defaults to the global `WebSocket`. */
  connect?: (url: string) => WebSocket
  /** Set this in a service worker, so that its session never displaces a tab's session. */
  isBackground?: boolean
}

/** A pending phone verification, returned by `requestPin` and passed to `signUp`. */
export interface PinRequest {
  /** The user id that the phone number maps to. */
  user: string
  /** Random bytes that tie the PIN to this request. */
  secret: Uint8Array
  /** The PIN itself, if the server is a development cluster started with `roost dev`. */
  developmentPin?: string
}

/** Thrown if {@link Roost.findContacts} is interrupted, usually by the user's lookup budget. */
export class IncompleteLookupError extends ServerError {
  override name = 'IncompleteLookupError'
  constructor(
    { code, message, retryAfterMs, isRetryable }: ServerError,
    /** The result for the numbers that were looked up. */
    readonly found: FoundContact[],
    /** The other numbers. */
    readonly remaining: string[],
  ) {
    super(code, message, retryAfterMs, isRetryable)
  }
}

type TransactionFn = (tx: WriteTransaction, account: Account) => Promise<void>

/**
 * Number of messages that a search reads per transaction. Writes are blocked while each of these
 * transactions runs.
 */
const SEARCH_PAGE_SIZE = 500
/** Maximum number of phone numbers per lookup request. */
const PHONES_MAX = 1_000
/** Timeout for removing the device from its account on sign-out. */
const SIGN_OUT_TIMEOUT_MS = 5_000

const NO_ACCOUNT_MESSAGE = 'this device has no account: sign in first'
const WRONG_USER_MESSAGE =
  'this store belongs to another user: use a separate store for each user, or sign out first'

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
  readonly #options: RoostOptions
  readonly #election: LeaderElection
  readonly #profiles: ProfileFetcher
  readonly #bots = new Set<Bot>()
  readonly #listeners = new Set<(event: RoostEvent) => void>()
  #account?: Account
  #reconnector?: Reconnector
  #connection: ConnectionState = { type: 'offline' }
  /** Aborted when the device signs in or out. */
  #accountChange = new AbortController()
  /** The device numbers of each user's online devices, keyed by user id. */
  readonly #onlineDevices = new Map<string, Set<number>>()
  #isPresent = false

  private constructor(options: RoostOptions, account: Account | undefined) {
    this.#options = options
    this.#account = account
    this.#election = options.leaderElection((message) => this.#handleTabMessage(message))
    this.accounts = createAccountsClient(options.nodes, () => this.#account)
    this.#profiles = new ProfileFetcher({
      accounts: this.accounts,
      isOnline: () => this.#connection.type === 'online',
      write: (chats, fn) => this.#update(chats, fn),
    })
    this.#election.whileLeader((stopSignal) => this.#lead(stopSignal))
    this.#election.broadcast({ type: 'opened' })
    // Another tab may have signed up since `open` read the account.
    this.#handleTabMessage({ type: 'account' })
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
    return this.#account
  }

  /** The connection state, which all tabs share. */
  get connection(): ConnectionState {
    return this.#connection
  }

  /** Whether this device has been removed from its account. */
  get isRemoved(): boolean {
    return this.#connection.type === 'ended' && isDeviceRemovedCode(this.#connection.code)
  }

  /**
   * Calls `listener` on every event, including changes made by other tabs.
   *
   * @returns A function that unsubscribes.
   */
  subscribe(listener: (event: RoostEvent) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  /**
   * Sends a verification PIN by SMS.
   *
   * @param country ISO 3166-1 alpha-2 code, for a number without a country code.
   * @throws {@link ServerError} `INVALID` for a malformed number, `SIGN_UP_DISABLED` if the server
   *   does not send PINs to that number, or `TOO_MANY_REQUESTS`.
   */
  async requestPin(phone: string, country = ''): Promise<PinRequest> {
    const secret = randomBytes(32)
    const { user, developmentPin } = await this.accounts.requestPin({ phone, secret, country })
    return { user, secret, ...(developmentPin && { developmentPin }) }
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
  async signUp(request: PinRequest, pin: string, deviceName: string, lock = ''): Promise<Account> {
    const key = await this.#pendingDeviceKey(request.user)
    const { device } = await this.accounts.verifyPin({ ...request, pin, deviceName, key, lock })
    return this.#completeSignIn({ user: request.user, device, key, deviceName })
  }

  /**
   * Adds this device to an account, using a link code from another device.
   *
   * @param country ISO 3166-1 alpha-2 code, if `phone` is in national format.
   * @throws {@link ServerError} if the code is rejected or no node is reachable.
   * @throws Error if the device is already signed in or the store belongs to another user.
   */
  async linkDevice(
    phone: string,
    code: string,
    deviceName: string,
    country = '',
  ): Promise<Account> {
    const user = phone.replace(/\s/g, '')
    const key = await this.#pendingDeviceKey(user)
    const { device, user: id } = await this.accounts.linkDevice({
      user,
      code,
      deviceName,
      key,
      country,
    })
    return this.#completeSignIn({ user: id || user, device, key, deviceName })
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
  async signInWithToken(token: string, name: string): Promise<Account> {
    const user = userIdFromToken(token)
    const accountOrKey = await this.#options.store.write((tx) =>
      getAccountOrPendingKey(tx, user, this.isRemoved ? this.#account : undefined),
    )
    if (!(accountOrKey instanceof Uint8Array)) {
      this.#setAccount(accountOrKey)
      return accountOrKey
    }
    const key = accountOrKey
    const deviceName = `${name}-${await deviceNameSuffix(key)}`
    const response = await this.accounts.tokenLogin({ token, deviceName, key })
    if (response.user !== user) throw new Error(WRONG_USER_MESSAGE)
    return this.#completeSignIn({ user, device: response.device, key, deviceName })
  }

  /**
   * Removes this device from its account and deletes all local data, including the device key.
   *
   * @returns False if the server did not confirm the removal within 5 s. Local data is deleted
   *   anyway, but the account lists the device until another device removes it.
   */
  async signOut(): Promise<boolean> {
    const isRemoved = !this.#account || this.isRemoved || (await this.#removeDevice(this.#account))
    await this.#options.store.clear()
    this.#setAccount(undefined)
    this.#election.broadcast({ type: 'account' })
    return isRemoved
  }

  /**
   * Loads the API that moves chats to another device or to an encrypted file.
   *
   * @throws Error if the device is not signed in or the code cannot be loaded.
   */
  async history(): Promise<History> {
    const { History } = await import('./history/index.js')
    const account = this.#account
    if (!account) throw new Error(NO_ACCOUNT_MESSAGE)
    const { store } = this.#options
    const checkAccount = async (tx: ReadTransaction): Promise<void> => {
      if (!isSameDevice(account, await getMetadata(tx, 'account')))
        throw new Error(NO_ACCOUNT_MESSAGE)
    }
    return new History({
      account,
      store: {
        read: (fn) => store.read((tx) => checkAccount(tx).then(() => fn(tx))),
        write: (fn) => store.write((tx) => checkAccount(tx).then(() => fn(tx))),
      },
      broadcast: (message) => this.#broadcast(message),
    })
  }

  /** Returns this device's history transfers, oldest first. A `history` event reports changes. */
  async getHistoryTransfers(): Promise<HistoryTransfer[]> {
    const rows = await this.#options.store.read((tx) => tx.scan('historyTransfers'))
    return rows
      .filter((row) => !isWithheld(row, rows))
      .sort((a, b) => a.startedAtMs - b.startedAtMs)
      .map(({ secrets: _, ...row }) => row)
  }

  /**
   * Returns the numbers in `phones` that belong to an account.
   *
   * @param country ISO 3166-1 alpha-2 code for numbers without a country code. Defaults to the
   *   user's own country.
   * @throws {@link ServerError} if the server rejects the request or no node is reachable. After
   *   the first 1,000 numbers, it is an {@link IncompleteLookupError} with the partial result.
   */
  async findContacts(phones: string[], country = ''): Promise<FoundContact[]> {
    const contacts: FoundContact[] = []
    for (let offset = 0; offset < phones.length; offset += PHONES_MAX) {
      const request = { phones: phones.slice(offset, offset + PHONES_MAX), country }
      try {
        contacts.push(...(await this.accounts.findContacts(request)).contacts)
      } catch (error) {
        if (offset === 0 || !(error instanceof ServerError)) throw error
        throw new IncompleteLookupError(error, contacts, phones.slice(offset))
      }
    }
    return contacts
  }

  /**
   * Blocks or unblocks a user. A blocked user cannot message the signed-in user or see their
   * presence or typing notifications.
   *
   * @throws {@link ServerError} if the server rejects the request or no node is reachable.
   */
  async setBlocked(user: string, isBlocked: boolean): Promise<void> {
    await this.accounts.setBlocked({ user, blocked: isBlocked })
    await this.#update([user], (tx) => updateProfile(tx, user, { isBlocked }))
    if (!isBlocked) return this.requestPresence(user)
    this.#onlineDevices.delete(user)
    // The server has already told the blocked user that we are offline, but an online presence
    // that this session sent during the call could arrive after that. Events within a session stay
    // in order, so sending an offline presence now corrects that.
    this.#sendPresence(false, user)
  }

  /** Whether the server accepts reports. False if this device has never connected. */
  async canReport(): Promise<boolean> {
    return (await this.#options.store.read((tx) => getMetadata(tx, 'acceptsReports'))) ?? false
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
  async report(target: string | Message, reason: string): Promise<void> {
    const subject =
      typeof target === 'string'
        ? { user: target }
        : { user: target.author, message: toReportedMessage(target) }
    await this.accounts.report({ id: crypto.randomUUID(), reason, ...subject })
  }

  /**
   * Grants or revokes another user's permission to see this user's presence. The choice syncs to
   * all of this user's devices.
   *
   * @throws {@link ServerError} if the server rejects the request or no node is reachable.
   */
  async setPresenceShared(user: string, isShared: boolean): Promise<void> {
    if (!isShared) this.#sendPresence(false, user)
    const { contacts } = await this.accounts.listContacts({})
    const { name = '', groups = [], isListed } = contacts.find((it) => it.user === user) ?? {}
    await this.accounts.subscribe({
      user,
      action: isShared ? Subscription.SUBSCRIBED : Subscription.UNSUBSCRIBED,
    })
    // An entry in the contact list would give a stranger the rights of a contact.
    const chat = await this.#options.store.read((tx) => tx.get('chats', user))
    if (!isShared && !isListed && !chat?.state?.accepted?.isSet) return
    const otherGroups = groups.filter((group) => group !== PRESENCE_HIDDEN)
    await this.accounts.setContact({
      user,
      name,
      groups: isShared ? otherGroups : [...otherGroups, PRESENCE_HIDDEN],
    })
  }

  /**
   * Adds a user to the contact list under a name that only this user's devices see. With an empty
   * name, the user's own name is displayed again. Also accepts their message request.
   *
   * @throws {@link ServerError} if the name exceeds 128 bytes or no node is reachable.
   */
  async setContactName(user: string, name: string): Promise<void> {
    const { contacts } = await this.accounts.listContacts({})
    const groups = contacts.find((contact) => contact.user === user)?.groups
    await this.accounts.setContact({ user, name, groups })
    await this.#updateAndSend(user, async (tx) => {
      await updateProfile(tx, user, { contactName: name })
      await setAccepted(tx, user, true)
    })
  }

  /**
   * Removes a user from the contact list on all devices, which also ends the sharing of presence.
   * The chat stays. Writing to the user makes them a contact again.
   *
   * @throws {@link ServerError} if no node is reachable.
   */
  async removeContact(user: string): Promise<void> {
    await this.accounts.setContact({ user, removed: true })
    await this.#updateAndSend(user, async (tx) => {
      await updateProfile(tx, user, { contactName: '' })
      await setAccepted(tx, user, false)
    })
  }

  /** Returns the users in the contact list, and those that this user has chatted with. */
  async getContacts(): Promise<CachedProfile[]> {
    const profiles = await this.#options.store.read((tx) => tx.scan('profiles'))
    const contacts = profiles.filter(({ isContact }) => isContact)
    for (const contact of contacts) this.#profiles.fetchIfStale(contact.id, contact)
    return contacts
  }

  /** Returns what this device knows about a user or group, without asking the server. */
  getCachedProfile(id: string): Promise<CachedProfile | undefined> {
    return this.#options.store.read((tx) => tx.get('profiles', id))
  }

  /**
   * Returns how long the server retains delivered messages, in milliseconds. Returns 0 if it
   * deletes them on delivery, or if this device has never connected.
   */
  async getServerHistoryMs(): Promise<number> {
    return (await this.#options.store.read((tx) => getMetadata(tx, 'serverHistoryMs'))) ?? 0
  }

  /** Returns all chats: pinned ones first, then by most recent activity. */
  async getChats(): Promise<ChatView[]> {
    const chats = await this.#options.store.read(async (tx) =>
      Promise.all((await tx.scan('chats')).filter(isShown).map((chat) => toChatView(tx, chat))),
    )
    for (const { id, profile } of chats) this.#profiles.fetchIfStale(id, profile)
    return chats.sort(
      (a, b) => Number(!!b.isPinned) - Number(!!a.isPinned) || b.timestampMs - a.timestampMs,
    )
  }

  /** Returns the chat with a user or group, or an empty one if nothing is stored yet. */
  async getChat(id: string): Promise<ChatView> {
    const chat = await this.#options.store.read(async (tx) =>
      toChatView(tx, await getOrCreateChat(tx, id, 0)),
    )
    this.#profiles.fetchIfStale(id, chat.profile)
    return chat
  }

  /** Refetches the name and avatar of a user or group. They are otherwise cached for an hour. */
  refreshProfile(id: string): void {
    this.#profiles.fetchIfStale(id, undefined)
  }

  /**
   * Returns the last `limit` messages of a chat, oldest first.
   *
   * @param before Only return messages whose `sortKey` is less than this.
   */
  async getMessages(chat: string, limit: number, before = Infinity): Promise<MessageView[]> {
    const range = { first: [chat], last: [chat, before - 1], reverse: true, limit }
    return (
      await this.#options.store.read(async (tx) => withQuotes(tx, await tx.scan('messages', range)))
    ).reverse()
  }

  /**
   * Returns up to `limit` messages of a chat, oldest first, starting at the sort key `from`
   * (inclusive).
   */
  async getMessagesFrom(chat: string, from: number, limit: number): Promise<MessageView[]> {
    const range = { first: [chat, from], last: [chat, Infinity], limit }
    return this.#options.store.read(async (tx) => withQuotes(tx, await tx.scan('messages', range)))
  }

  /**
   * Returns the `max` most recent messages whose text and file name contain every word of
   * `query`, ignoring case and accents. Stops early if `signal` is aborted.
   *
   * @param chat Searches only this chat.
   */
  async search(
    query: string,
    max: number,
    signal?: AbortSignal,
    chat?: string,
  ): Promise<MessageView[]> {
    // Strip long runs of combining marks first, because normalizing them takes quadratic time.
    const fold = (text: string): string =>
      text
        .replace(/\p{M}{8,}/gu, '')
        .normalize('NFKD')
        .replace(/[\u0300-\u036f]/g, '')
        .toLocaleLowerCase()
    const terms = fold(query).split(/\s+/)
    const matches = (text: string): boolean => terms.every((word) => text.includes(word))
    let results: Message[] = []
    for (let first: [string, number] | undefined = [chat ?? '', 0]; first && !signal?.aborted; ) {
      const range = { first, last: chat ? [chat, Infinity] : undefined, limit: SEARCH_PAGE_SIZE }
      const page: Message[] = await this.#options.store.read((tx) => tx.scan('messages', range))
      results.push(...page.filter(({ content }) => matches(fold(searchableText(content)))))
      results = results.sort((a, b) => b.timestampMs - a.timestampMs).slice(0, max)
      const last = page.at(-1)
      first = last && [last.chat, last.sortKey + 1]
    }
    return this.#options.store.read((tx) => withQuotes(tx, results))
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
  async send(
    chat: string,
    draft: Draft | Attachment | string,
    options: { clearDraft?: boolean } = {},
  ): Promise<void> {
    const normalizedDraft =
      typeof draft === 'string'
        ? { type: 'text' as const, text: draft }
        : draft.type === 'file'
          ? await readAttachment(draft)
          : draft
    await this.#updateAndSend(chat, async (tx, account) => {
      await enqueueMessage(tx, account, chat, normalizedDraft, crypto.randomUUID(), Date.now())
      if (options.clearDraft)
        tx.put('chats', { ...(await getOrCreateChat(tx, chat, Date.now())), draft: undefined })
    })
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
    const { store } = this.#options
    const bot = new Bot({
      store,
      handler: async (message) => handler(await store.read((tx) => withQuote(tx, message))),
      write: (chat, fn) => this.#updateAndSend(chat, fn),
    })
    this.#bots.add(bot)
    void store
      .read((tx) => tx.scan('chats'))
      .then((chats) => bot.schedule(chats.map(({ id }) => id)))
    return () => {
      this.#bots.delete(bot)
      bot.stop()
    }
  }

  /**
   * Resends a message whose status is `rejected`, `expired` or `unknown` as a new message. Does
   * nothing for any other status.
   *
   * @throws {@link DeviceRemovedError} if the device was removed from its account.
   * @throws {@link NotSentYetError} if it replies to a message that the server has not accepted.
   * @throws Error if the device is not signed in.
   */
  async resend({ chat, sortKey }: Message): Promise<void> {
    await this.#updateAndSend(chat, (tx, account) =>
      enqueueResend(tx, account, chat, sortKey, crypto.randomUUID(), Date.now()),
    )
  }

  /** Returns the file of a message, or `undefined` if it is not on this device. */
  async getFile({ chat, sortKey }: Pick<Message, 'chat' | 'sortKey'>): Promise<Blob | undefined> {
    return this.#options.store.read(async (tx) => {
      const [file, message] = [
        await tx.get('files', [chat, sortKey]),
        await tx.get('messages', [chat, sortKey]),
      ]
      return file && message?.content.type === 'file'
        ? new Blob([file.bytes as BlobPart], { type: message.content.file.mimeType })
        : undefined
    })
  }

  /**
   * Queues the file of a message for download. Images and voice messages are downloaded
   * automatically.
   *
   * @throws Error if the device is not signed in.
   */
  async download({ chat, sortKey }: Message): Promise<void> {
    await this.#updateAndSend(chat, async (tx) => {
      const { content } = (await tx.get('messages', [chat, sortKey])) ?? {}
      if (content?.type === 'file' && content.file.id && !content.file.isDownloaded)
        enqueueDownload(tx, chat, sortKey, content.file)
    })
  }

  /** Stops a download, and discards the part that has arrived. `download` starts it again. */
  async cancelDownload({ chat, sortKey }: Message): Promise<void> {
    await this.#update([chat], (tx) => cancelDownload(tx, chat, sortKey))
  }

  /** Turns automatic downloads on or off for later messages. The setting is stored. */
  async setAutoDownload(isEnabled: boolean): Promise<void> {
    await this.#options.store.write(async (tx) =>
      setMetadata(tx, 'downloadsOnlyOnRequest', !isEnabled),
    )
  }

  /**
   * Frees the space of a message's file, and keeps the message. This may be the last copy: the
   * server deletes a file once all devices have downloaded it.
   *
   * @returns False, and keeps the file, if the message is queued or can be resent.
   */
  async evictFile({ chat, sortKey }: Message): Promise<boolean> {
    let isEvicted = true
    await this.#update([chat], async (tx) => {
      isEvicted = await evictFile(tx, chat, sortKey)
    })
    return isEvicted
  }

  /**
   * Deletes a message on this device only. A queued message is withdrawn: it is never sent, or is
   * deleted for everyone if the server turns out to have it.
   *
   * @throws Error if the device is not signed in.
   */
  async deleteLocally({ chat, sortKey }: Pick<Message, 'chat' | 'sortKey'>): Promise<void> {
    await this.#updateAndSend(chat, (tx) => deleteMessage(tx, chat, sortKey))
  }

  /**
   * Deletes all messages of a chat on all of the user's devices, and withdraws the unsent ones.
   * Messages that this device has not received yet are kept.
   *
   * @param as Stored in {@link Chat.emptiedAs}. `deleted` also removes the draft and the pin.
   * @throws Error if the device is not signed in.
   */
  async clearChat(chat: string, as: Chat['emptiedAs'] = 'cleared'): Promise<void> {
    let upTo = 0
    await this.#update([chat], async (tx) => {
      await markCleared(tx, chat, as === 'deleted', Date.now())
      upTo = (await tx.get('chats', chat))?.lastSortKey ?? 0
    })
    for (let isDone = false; !isDone; )
      await this.#updateAndSend(chat, async (tx) => {
        isDone = await clearChatStep(tx, chat, upTo)
      })
  }

  /**
   * Marks all messages of a chat as read, on all of the user's devices.
   *
   * @throws Error if the device is not signed in.
   */
  async markRead(chat: string): Promise<void> {
    // Without this check, a page that calls `markRead` on every change would loop forever.
    if (!(await this.#options.store.read((tx) => tx.get('chats', chat)))?.unread) return
    await this.#updateAndSend(chat, async (tx) =>
      tx.put('chats', { ...(await getOrCreateChat(tx, chat, Date.now())), unread: 0 }),
    )
  }

  /**
   * Updates the state of a chat. `isMessageRequest: false` accepts a message request. That,
   * `isPinned`, `isMuted` and `isArchived` reach the user's other devices, and the last change wins.
   */
  async updateChat(
    chat: string,
    patch: Partial<
      Pick<
        Chat,
        | 'draft'
        | 'isPinned'
        | 'isMuted'
        | 'isArchived'
        | 'isMessageRequest'
        | 'hasLeft'
        | 'onlyAdminsPost'
      >
    >,
  ): Promise<void> {
    const { isPinned: pinned, isMuted: muted, isArchived: archived, ...local } = patch
    const flags = Object.entries({ pinned, muted, archived }).filter(([, it]) => it !== undefined)
    await this.#update([chat], async (tx) => {
      const stored = await getOrCreateChat(tx, chat, Date.now())
      if (patch.isMessageRequest === false) await acceptChat(tx, stored, Date.now())
      for (const [name, isSet] of flags as ['pinned' | 'muted' | 'archived', boolean][])
        await changeState(tx, stored, {
          [name]: await flagAfter(tx, stored.state?.[name], isSet, Date.now()),
        })
      tx.put('chats', { ...stored, ...local, isHidden: undefined })
    })
    // Read receipts are withheld until a message request is accepted.
    if (flags.length > 0 || patch.isMessageRequest === false)
      this.#broadcast({ type: 'flush', chat })
  }

  /** Sends a best-effort typing notification to a user or group. */
  sendTyping(chat: string, isTyping: boolean): void {
    this.#broadcast({ type: 'send-typing', chat, isTyping })
  }

  /**
   * Whether a user is online. Always false if their presence is not visible to this user. See
   * `requestPresence`.
   */
  isOnline(user: string): boolean {
    return (this.#onlineDevices.get(user)?.size ?? 0) > 0
  }

  /**
   * Sends the signed-in user's presence to `user` and requests theirs. The response arrives as a
   * `presence` event.
   */
  requestPresence(user: string): void {
    this.#sendPresence(this.#isPresent, user)
  }

  /** Sets whether the user is active in this tab, and notifies subscribed contacts. */
  setPresence(isPresent: boolean): void {
    this.#isPresent = isPresent
    this.#sendPresence(isPresent)
  }

  /** Returns the number of outgoing messages that are uploading or awaiting a server response. */
  async pendingCount(): Promise<number> {
    return this.#options.store.read(async (tx) => {
      const [outboxRows, transfers] = [await tx.scan('outbox'), await tx.scan('transfers')]
      return (
        outboxRows.filter(({ statusOf }) => !statusOf).length +
        transfers.filter(({ type }) => type === 'upload').length
      )
    })
  }

  /**
   * Reconnects immediately, or pings the server if already connected. Call it when connectivity is
   * restored or the page becomes visible.
   */
  reconnect(): void {
    this.#reconnector?.reconnect()
  }

  /** Disconnects, stops all message handlers and closes the store. Unsent messages are kept. */
  close(): void {
    this.#connection = { type: 'offline' }
    for (const bot of this.#bots) bot.stop()
    this.#profiles.reset()
    this.#election.close()
    this.#options.store.close()
  }

  /** Runs `fn` in a write transaction, then sends the chat's new messages. */
  async #updateAndSend(chat: string, fn: TransactionFn): Promise<void> {
    if (!(await this.#update([chat], fn))) throw new Error(NO_ACCOUNT_MESSAGE)
    this.#broadcast({ type: 'flush', chat })
  }

  /**
   * Runs `fn` in a write transaction and notifies all tabs. Returns false without running `fn` if
   * the device is not signed in, for example because another tab signed out.
   */
  async #update(chats: string[], fn: TransactionFn): Promise<boolean> {
    const isStored = await this.#options.store.write(async (tx) => {
      const account = await getMetadata(tx, 'account')
      if (account) await fn(tx, account)
      return account !== undefined
    })
    if (isStored && chats.length > 0) this.#broadcast({ type: 'changed', chats })
    return isStored
  }

  /** Removes this device from its account. Returns whether the server confirmed that. */
  async #removeDevice({ device }: Account): Promise<boolean> {
    const signal = AbortSignal.timeout(SIGN_OUT_TIMEOUT_MS)
    try {
      await this.accounts.removeDevice({ device }, { signal })
      return true
    } catch (error) {
      // The device may already be removed, for example by a call whose response was lost.
      return error instanceof ServerError && isDeviceRemovedCode(error.code)
    }
  }

  /**
   * Returns the key for a device being added. It is stored before it is sent, so that a retry uses
   * the same key.
   */
  async #pendingDeviceKey(user: string): Promise<Uint8Array<ArrayBuffer>> {
    return this.#options.store.write(async (tx) => {
      // A store must not be reused for another account, because its cursor would acknowledge
      // messages that the new account has not received.
      const account = await getMetadata(tx, 'account')
      if (account && !(this.isRemoved && isSameDevice(account, this.#account)))
        throw new Error('this device is already signed in: sign out first')
      if (account && account.user !== user) throw new Error(WRONG_USER_MESSAGE)
      return getOrCreatePendingKey(tx, user)
    })
  }

  async #completeSignIn(account: Account): Promise<Account> {
    const { store, nodes } = this.#options
    await store.write(async (tx) => {
      const previousAccount = await getMetadata(tx, 'account')
      if (previousAccount && previousAccount.user !== account.user)
        throw new Error(WRONG_USER_MESSAGE)
      if (previousAccount && !isSameDevice(previousAccount, account))
        await resetDeviceState(tx, previousAccount)
      setMetadata(tx, 'account', account)
      setMetadata(tx, 'version', MIGRATIONS.length)
      tx.delete('metadata', 'pendingKey')
      setMetadata(tx, 'accountFetch', Math.random())
    })
    // Without this, contacts would at first appear as strangers. The leader tab retries a failure.
    const accounts = createAccountsClient(nodes, () => account)
    await fetchAccount({ store, accounts, onChanged: () => {} }).catch(console.warn)
    this.#setAccount(account)
    this.#election.broadcast({ type: 'account' })
    return account
  }

  #setAccount(account: Account | undefined): void {
    if (isSameDevice(account, this.#account)) return
    this.#account = account
    this.#accountChange.abort()
    this.#accountChange = new AbortController()
    this.#profiles.reset()
    if (!account || this.#connection.type === 'ended')
      this.#handleTabMessage({ type: 'connection', state: { type: 'offline' } })
    this.#emit({ type: 'account' })
  }

  /** Keeps the current account connected for as long as this tab is the leader. */
  async #lead(leadership: AbortSignal): Promise<void> {
    const { store, nodes, isBackground, connect = (url) => new WebSocket(url) } = this.#options
    while (!leadership.aborted) {
      const account = this.#account
      const teardown = new AbortController()
      const accountChanged = this.#accountChange.signal
      const stopSignal = AbortSignal.any([leadership, accountChanged, teardown.signal])
      const stopped = new Promise((resolve) => stopSignal.addEventListener('abort', resolve))
      const reconnector =
        account &&
        new Reconnector({
          store,
          account,
          nodes,
          stopSignal,
          connect,
          isBackground,
          broadcast: (message) => this.#broadcast(message),
        })
      this.#reconnector = reconnector
      reconnector?.sendPresence(this.#isPresent)
      // If the server permanently rejects the device, this tab keeps the lock, so that other tabs
      // do not hit the same error.
      if (!reconnector || (await reconnector.run())) await stopped
      if (this.#reconnector === reconnector) this.#reconnector = undefined
      if (stopSignal.aborted) continue
      // Either the stored account changed or another tab became the leader. If it was the leader
      // that changed, return so that this tab queues for the lock again.
      teardown.abort()
      await this.#readAccount()
      if (!accountChanged.aborted) return
    }
  }

  async #readAccount(): Promise<void> {
    this.#setAccount(await this.#options.store.read((tx) => getMetadata(tx, 'account')))
  }

  /** Delivers a message to this tab and all others. */
  #broadcast(message: TabMessage): void {
    this.#election.broadcast(message)
    this.#handleTabMessage(message)
  }

  #handleTabMessage(message: TabMessage): void {
    switch (message.type) {
      case 'opened':
        this.#reconnector?.broadcastState()
        return
      case 'account':
        return void this.#readAccount().catch((error) =>
          console.error('Roost: failed to read the account', error),
        )
      case 'flush':
        this.#reconnector?.flushChat(message.chat)
        return
      case 'history':
        this.#reconnector?.scheduleHistory()
        this.#emit(message)
        return
      case 'send-typing':
        this.#sendEphemeral(message.chat, (reconnector, isBlocked) => {
          if (!isBlocked) reconnector.sendTyping(message.chat, message.isTyping)
        })
        return
      case 'profile':
        if (this.#reconnector) this.refreshProfile(message.user)
        return
      case 'send-presence':
        this.#sendPresenceIfLeader(message.isOnline, message.to)
        // Another tab went inactive, but this one is still active.
        if (!message.to && !message.isOnline && this.#isPresent) this.#sendPresence(true)
        return
      case 'presence': {
        const devices = this.#onlineDevices.get(message.user) ?? new Set()
        this.#onlineDevices.set(message.user, devices)
        if (message.isOnline) devices.add(message.device)
        else devices.delete(message.device)
        this.#emit(message)
        return
      }
      case 'connection':
        this.#connection = message.state
        if (message.state.type !== 'online') this.#onlineDevices.clear()
        this.#profiles.schedule()
        this.#emit(message)
        return
      case 'changed':
        for (const bot of this.#bots) bot.schedule(message.chats)
        this.#emit(message)
        return
      case 'typing':
      case 'progress':
        this.#emit(message)
        return
      case 'ping':
      case 'pong':
        return
    }
  }

  /**
   * If this tab holds the connection, calls `send` with a flag that indicates whether this user has
   * blocked the recipient. The server filters out blocked recipients only when it broadcasts
   * presence to all contacts.
   */
  #sendEphemeral(
    to: string | undefined,
    send: (reconnector: Reconnector, isBlocked: boolean) => void,
  ): void {
    const reconnector = this.#reconnector
    if (!reconnector) return
    if (!to) {
      send(reconnector, false)
      return
    }
    this.#options.store
      .read((tx) => tx.get('profiles', to))
      .then((profile) => send(reconnector, Boolean(profile?.isBlocked)), console.warn)
  }

  #sendPresence(isOnline: boolean, to?: string): void {
    this.#sendPresenceIfLeader(isOnline, to)
    this.#election.broadcast({ type: 'send-presence', isOnline, to })
  }

  #sendPresenceIfLeader(isOnline: boolean, to?: string): void {
    this.#sendEphemeral(to, (reconnector, isBlocked) => {
      if (!isBlocked || !isOnline) reconnector.sendPresence(isOnline, to)
    })
  }

  /**
   * Calls the listeners. Their exceptions are caught so that they are not mistaken for store
   * failures.
   */
  #emit(event: RoostEvent): void {
    for (const listener of this.#listeners) {
      try {
        listener(event)
      } catch (error) {
        console.error('Roost: an event listener threw', error)
      }
    }
  }
}

/** Makes a user a contact or not, on all devices. Either way, they are no longer a stranger. */
async function setAccepted(tx: WriteTransaction, id: string, isSet: boolean): Promise<void> {
  const chat = (await tx.get('chats', id)) ?? { id, timestampMs: 0, unread: 0, isHidden: true }
  await changeState(tx, chat, {
    accepted: await flagAfter(tx, chat.state?.accepted, isSet, Date.now()),
  })
  tx.put('chats', chat)
}

const isShown = ({ isHidden, lastSortKey }: Chat): boolean => !isHidden || lastSortKey !== undefined

function searchableText(content: Content): string {
  const hasName = content.type === 'file' && mediaKind(content.file) !== 'voice'
  return hasName ? `${content.text} ${content.file.name}` : getText(content)
}

async function toChatView(tx: ReadTransaction, chat: Chat): Promise<ChatView> {
  const last =
    chat.lastSortKey === undefined
      ? undefined
      : await tx.get('messages', [chat.id, chat.lastSortKey])
  return {
    ...chat,
    profile: await tx.get('profiles', chat.id),
    lastMessage: last && (await withQuote(tx, last)),
  }
}

const withQuotes = (tx: ReadTransaction, messages: Message[]): Promise<MessageView[]> =>
  Promise.all(messages.map((message) => withQuote(tx, message)))

async function withQuote(
  tx: ReadTransaction,
  { reply, ...message }: Message,
): Promise<MessageView> {
  if (!reply) return message
  const quoted = await findQuoted(tx, message, reply)
  const { content, author = reply.author, sortKey = reply.sortKey } = quoted ?? {}
  const isDeleted = sortKey !== undefined && (!content || content.type === 'deleted')
  const isVoice = content?.type === 'file' && mediaKind(content.file) === 'voice'
  const thumbnail =
    content?.type === 'file' && isImage(content.file) ? content.file.thumbnail : undefined
  return {
    ...message,
    reply: {
      author,
      sortKey,
      text: content ? getText(content) : '',
      thumbnail,
      isDeleted,
      ...(isVoice && { isVoice }),
    },
  }
}

async function findQuoted(
  tx: ReadTransaction,
  message: Message,
  { author, sortKey, messageRef }: NonNullable<Message['reply']>,
): Promise<Message | undefined> {
  if (sortKey !== undefined) return tx.get('messages', [message.chat, sortKey])
  const me = (await getMetadata(tx, 'account'))?.user ?? ''
  const quoted = messageRef && (await findReferenced(tx, message.chat, me, { author, messageRef }))
  // A sender must not be able to quote a message that had not been written yet.
  return quoted && quoted.sortKey < message.sortKey ? quoted : undefined
}

async function readAttachment({ content, ...attachment }: Attachment): Promise<FileDraft> {
  return {
    ...attachment,
    bytes: new Uint8Array(await content.arrayBuffer()),
    mimeType: content.type,
  }
}

/**
 * Returns the stored credentials. If there are none, or they belong to `removedDevice`, returns the
 * key for a new device instead.
 */
async function getAccountOrPendingKey(
  tx: WriteTransaction,
  user: string,
  removedDevice?: Account,
): Promise<Account | Uint8Array<ArrayBuffer>> {
  const account = await getMetadata(tx, 'account')
  if (account && account.user !== user) throw new Error(WRONG_USER_MESSAGE)
  return account && !isSameDevice(account, removedDevice)
    ? account
    : getOrCreatePendingKey(tx, user)
}

/** Clears the removed device's state. The next device has its own position in the queue. */
async function resetDeviceState(tx: WriteTransaction, removedDevice: Account): Promise<void> {
  const cursor = await getMetadata(tx, 'cursor')
  if (cursor) setMetadata(tx, 'previousCursor', cursor)
  for (const name of ['cursor', 'seqsBeforeGaps', 'isRemoved', 'firstSessionMs'])
    tx.delete('metadata', name)
  for (const { id } of await tx.scan('historyTransfers')) tx.delete('historyTransfers', id)
  for (const { seq } of await tx.scan('historySignals')) tx.delete('historySignals', seq)
  await abandonInFlight(tx, removedDevice)
  await addSignInNotice(tx, Date.now())
}

async function getOrCreatePendingKey(
  tx: WriteTransaction,
  user: string,
): Promise<Uint8Array<ArrayBuffer>> {
  const pending = await getMetadata(tx, 'pendingKey')
  const key = pending?.user === user ? pending.key : randomBytes(32)
  setMetadata(tx, 'pendingKey', { user, key })
  return key as Uint8Array<ArrayBuffer>
}

/**
 * Returns a suffix for the device name. It is derived from the key, so that a retry uses the same
 * name.
 */
async function deviceNameSuffix(key: Uint8Array<ArrayBuffer>): Promise<string> {
  return new DataView(await crypto.subtle.digest('SHA-256', key)).getUint32(0).toString(36)
}

/**
 * Whether two credentials identify the same device. Keys are compared too, because device numbers
 * restart at 1 when an account is deleted and recreated.
 */
function isSameDevice(a: Account | undefined, b: Account | undefined): boolean {
  return a?.user === b?.user && a?.device === b?.device && a?.key.join() === b?.key.join()
}

function randomBytes(length: number): Uint8Array<ArrayBuffer> {
  return crypto.getRandomValues(new Uint8Array(length))
}
