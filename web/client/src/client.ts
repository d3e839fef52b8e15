/**
 * Roost for programs and pages: chats, messages and their ticks.
 *
 * What a person writes is stored here before it is sent, and what comes is stored before it is acknowledged. So it survives the end
 * of the page, of the connection and of any node. Everything is read from the store; `subscribe` says when to read again.
 */

import { type Calls, callsOf, Refusal } from './accounts.js'
import { userOf } from './app_ids.js'
import { type Answer, Bot } from './bot.js'
import { isPicture, textOf } from './core/body.js'
import { chatOf, remove } from './core/chats.js'
import { load } from './core/files.js'
import { keepContact, showSignIn } from './core/inbox.js'
import { type Draft, type FileDraft, giveUpSent, write, writeAgain } from './core/outbox.js'
import { type Account, type Chat, isGroup, keep, type Message, type Person, PRESENCE_HIDDEN, type Reader, type Store, updatePerson, value, type Writer } from './core/store.js'
import type { FoundContact } from './gen/roost/accounts/v1/accounts_pb.js'
import { Subscription } from './gen/roost/v1/messaging_pb.js'
import { isRemoval, Link } from './link.js'
import type { ConnectionState, Owner, Told } from './owner.js'
import { People } from './people.js'

export { type Answer, Refusal }
export { appIdOf, isAppUser, roostId, userOf } from './app_ids.js'

/** What has changed. */
export type Change = Extract<Told, { is: 'changed' | 'typing' | 'presence' | 'progress' | 'connection' }> | { is: 'account' }

/** A chat with what a list shows of it. */
export interface ChatEntry extends Chat {
  person?: Person
  lastMessage?: MessageEntry
}

/** A message with its tick, and with the present content of the message that it replies to. */
export interface MessageEntry extends Message {
  reply?: Message['reply'] & { text: string; preview?: Uint8Array; isDeleted?: boolean }
}

/** A file for a chat. `content` has its media type. */
export interface Attachment extends Omit<FileDraft, 'bytes' | 'type'> {
  content: Blob
}

export interface Options {
  /** Nodes of the cluster, as URLs. */
  nodes: string[]
  store: Store
  /** Decides which page is connected. It is called with the function that hears the other pages. */
  owner: (hear: (told: Told) => void) => Owner
  connect?: (url: string) => WebSocket
  /** For a service worker: its session never displaces that of a page. */
  isBackground?: boolean
}

/** What `requestPin` returns, and `signUp` needs. */
export interface PinRequest {
  user: string
  secret: Uint8Array
}

type Work = (rows: Writer, account: Account) => Promise<void>

/** How many messages a search reads in one transaction. Writes wait for that transaction. */
const SEARCH_PAGE = 500
/** Maximum number of phone numbers that the server looks up in one call. */
const PHONES_MAX = 1_000
/** Time limit for removing the device when it signs out. */
const SIGN_OUT_WITHIN_MS = 5_000

const OTHER_USER = 'this store belongs to another user: open a store for each user, or sign out first'

export class Roost {
  /** The calls for accounts, groups and contacts. See `proto/roost/accounts/v1/accounts.proto`. */
  readonly accounts: Calls
  readonly #options: Options
  readonly #owner: Owner
  readonly #people: People
  readonly #bots = new Set<Bot>()
  readonly #listeners = new Set<(change: Change) => void>()
  #account?: Account
  #link?: Link
  #connection: ConnectionState = { is: 'offline' }
  /** It is aborted when the device gets an account, or loses it. */
  #accountChange = new AbortController()
  /** The devices that people use now. */
  readonly #online = new Map<string, Set<number>>()
  #isPresent = false

  private constructor(options: Options, account: Account | undefined) {
    this.#options = options
    this.#account = account
    this.#owner = options.owner((told) => this.#hear(told))
    this.accounts = callsOf(options.nodes, () => this.#account)
    this.#people = new People({
      calls: this.accounts,
      isOnline: () => this.#connection.is === 'online',
      write: (chats, work) => this.#change(chats, work),
    })
    this.#owner.own((lost) => this.#own(lost))
    this.#owner.tell({ is: 'opened' })
    // Another page may have signed up since `open` has read the account.
    this.#hear({ is: 'account' })
  }

  /** Opens the device of this store, which may have no account yet, and connects it. */
  static async open(options: Options): Promise<Roost> {
    const account = await options.store.read((rows) => value(rows, 'account'))
    const nodes = options.nodes.map((node) => node.replace(/\/$/, ''))
    return new Roost({ ...options, nodes }, account)
  }

  get account(): Account | undefined {
    return this.#account
  }

  get connection(): ConnectionState {
    return this.#connection
  }

  /** The account no longer has this device. */
  get isRemoved(): boolean {
    return this.#connection.is === 'ended' && isRemoval(this.#connection.code)
  }

  /** Calls `listener` after each change, also of other pages. Returns the function that ends it. */
  subscribe(listener: (change: Change) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  /** Sends a PIN to a phone. */
  async requestPin(phone: string, country = ''): Promise<PinRequest> {
    const secret = random(32)
    const { user } = await this.accounts.requestPin({ phone, secret, country })
    return { user, secret }
  }

  /**
   * Makes this device the only one of the account. `lock` is the code of its registration lock.
   *
   * While `isRemoved` is true, this and `link` sign the same user in again, and keep the chats. They throw for another user.
   */
  async signUp(request: PinRequest, pin: string, deviceName: string, lock = ''): Promise<Account> {
    const key = await this.#keyFor(request.user)
    const { device } = await this.accounts.verifyPin({ ...request, pin, deviceName, key, lock })
    return this.#enter({ user: request.user, device, key, deviceName })
  }

  /** Adds this device to an account, with a code that another device shows. With `country`, `number` may be a national one. */
  async link(number: string, code: string, deviceName: string, country = ''): Promise<Account> {
    const user = number.replace(/\s/g, '')
    const key = await this.#keyFor(user)
    const { device, user: id } = await this.accounts.linkDevice({ user, code, deviceName, key, country })
    return this.#enter({ user: id || user, device, key, deviceName })
  }

  /**
   * Adds this device to the account of one of the app's users, with a token of the app's backend. The token is used only if this store has
   * no device yet, or if that was removed; its chats then stay. The name gets an ending, because each device of an account has its own.
   *
   * Throws if the store belongs to another user. Give each user a store: `open({ name: userOf(token) })`.
   */
  async logIn(token: string, name: string): Promise<Account> {
    const user = userOf(token)
    const known = await this.#options.store.write((rows) => deviceOrKey(rows, user, this.isRemoved ? this.#account : undefined))
    if (!(known instanceof Uint8Array)) {
      this.#setAccount(known)
      return known
    }
    const deviceName = `${name}-${await endingOf(known)}`
    const answer = await this.accounts.tokenLogin({ token, deviceName, key: known })
    if (answer.user !== user) throw new Error(OTHER_USER)
    return this.#enter({ user, device: answer.device, key: known, deviceName })
  }

  /**
   * Removes this device from the account, and deletes everything that is stored here, also its key.
   *
   * Returns false if no node could be reached within 5 s. The account then lists the device until another one removes it.
   */
  async signOut(): Promise<boolean> {
    const isRemoved = !this.#account || this.isRemoved || (await this.#removeDevice())
    await this.#options.store.erase()
    this.#setAccount(undefined)
    this.#owner.tell({ is: 'account' })
    return isRemoved
  }

  /** The phone numbers that have an account. Without `country`, numbers without a country code are of this user's country. */
  async findContacts(phones: string[], country = ''): Promise<FoundContact[]> {
    const found: FoundContact[] = []
    for (let at = 0; at < phones.length; at += PHONES_MAX) {
      found.push(...(await this.accounts.findContacts({ phones: phones.slice(at, at + PHONES_MAX), country })).contacts)
    }
    return found
  }

  /** Blocks a person, or ends the block. A blocked person reaches this user no more, and sees them neither online nor typing. */
  async setBlocked(user: string, isBlocked: boolean): Promise<void> {
    await this.accounts.setBlocked({ user, blocked: isBlocked })
    await this.#change([user], (rows) => updatePerson(rows, user, { isBlocked }))
    if (isBlocked) this.#online.delete(user)
    else this.askPresence(user)
  }

  /** Lets a person who has asked for it see when this user is online, or ends that. All devices of this user learn the choice. */
  async setPresenceShared(user: string, isShared: boolean): Promise<void> {
    if (!isShared) this.#tellPresence(false, user)
    const { name = '', groups = [] } = (await this.accounts.listContacts({})).contacts.find((contact) => contact.user === user) ?? {}
    await this.accounts.subscribe({ user, step: isShared ? Subscription.SUBSCRIBED : Subscription.UNSUBSCRIBED })
    const others = groups.filter((group) => group !== PRESENCE_HIDDEN)
    await this.accounts.setContact({ user, name, groups: isShared ? others : [...others, PRESENCE_HIDDEN] })
  }

  /** All chats, the latest first. */
  async chats(): Promise<ChatEntry[]> {
    const chats = await this.#options.store.read(async (rows) => Promise.all((await rows.scan('chats')).map((chat) => entryOf(rows, chat))))
    for (const { id, person } of chats) this.#people.want(id, person)
    return chats.sort((a, b) => Number(!!b.isPinned) - Number(!!a.isPinned) || b.atMs - a.atMs)
  }

  async chat(id: string): Promise<ChatEntry> {
    const entry = await this.#options.store.read(async (rows) => entryOf(rows, await chatOf(rows, id, 0)))
    this.#people.want(id, entry.person)
    return entry
  }

  /** Asks for the name and picture of a person or group again. Otherwise they are kept for an hour. */
  refresh(id: string): void {
    this.#people.want(id, undefined)
  }

  /** The last messages of a chat, or the last ones before the message with the order `before`. The oldest comes first. */
  async messages(chat: string, limit: number, before = Infinity): Promise<MessageEntry[]> {
    const range = { first: [chat], last: [chat, before - 1], isBackwards: true, limit }
    return (await this.#options.store.read(async (rows) => withQuotes(rows, await rows.scan('messages', range)))).reverse()
  }

  /** The first messages of a chat from the one with the order `from` on. */
  async messagesFrom(chat: string, from: number, limit: number): Promise<MessageEntry[]> {
    const range = { first: [chat, from], last: [chat, Infinity], limit }
    return this.#options.store.read(async (rows) => withQuotes(rows, await rows.scan('messages', range)))
  }

  /** The latest messages that contain all words of `term`, ignoring case and accents; at most `max`. The search ends early if `signal` is aborted. */
  async search(term: string, max: number, signal?: AbortSignal): Promise<MessageEntry[]> {
    // Normalization takes quadratic time for a run of combining marks.
    const folded = (text: string): string => text.replace(/\p{M}{8,}/gu, '').normalize('NFD').replace(/[\u0300-\u036f]/g, '').toLocaleLowerCase()
    const words = folded(term).split(/\s+/)
    const matches = (text: string): boolean => words.every((word) => text.includes(word))
    let found: Message[] = []
    for (let first: [string, number] | undefined = ['', 0]; first && !signal?.aborted; ) {
      const range = { first, limit: SEARCH_PAGE }
      const page: Message[] = await this.#options.store.read((rows) => rows.scan('messages', range))
      found.push(...page.filter(({ content }) => matches(folded(textOf(content)))))
      found = found.sort((a, b) => b.atMs - a.atMs).slice(0, max)
      const last = page.at(-1)
      first = last && [last.chat, last.order + 1]
    }
    return this.#options.store.read((rows) => withQuotes(rows, found))
  }

  /** Stores a message or a file, and sends it as soon as there is a connection. Throws `SignedOut` if the device was removed. */
  async send(chat: string, draft: Draft | Attachment | string): Promise<void> {
    const what = typeof draft === 'string' ? { is: 'text' as const, text: draft } : draft.is === 'file' ? await inMemory(draft) : draft
    await this.#write(chat, (rows, account) => write(rows, account, chat, what, crypto.randomUUID(), Date.now()))
  }

  /**
   * Answers the messages of others with what `work` returns; nothing is no answer, and neither is an exception or a wait of 5 minutes.
   * Up to 64 chats are served at a time, each in order. The answers of other programs are skipped.
   * Each message gets one answer, also after a crash. Returns the function that ends it.
   */
  answer(work: (message: MessageEntry) => Answer | Promise<Answer>): () => void {
    const { store } = this.#options
    const bot = new Bot({ store, work: async (message) => work(await store.read((rows) => withQuote(rows, message))), write: (chat, change) => this.#write(chat, change) })
    this.#bots.add(bot)
    void store.read((rows) => rows.scan('chats')).then((chats) => bot.check(chats.map(({ id }) => id)))
    return () => {
      this.#bots.delete(bot)
      bot.end()
    }
  }

  /** Sends a refused, expired or unknown message again, as a new one. */
  async sendAgain({ chat, order }: Message): Promise<void> {
    await this.#write(chat, (rows, account) => writeAgain(rows, account, chat, order, crypto.randomUUID(), Date.now()))
  }

  /** The file of a message, if this device has it. */
  async file({ chat, order }: Pick<Message, 'chat' | 'order'>): Promise<Blob | undefined> {
    return this.#options.store.read(async (rows) => {
      const [stored, message] = [await rows.get('files', [chat, order]), await rows.get('messages', [chat, order])]
      return stored && message?.content.is === 'file' ? new Blob([stored.bytes as BlobPart], { type: message.content.file.type }) : undefined
    })
  }

  /** Loads the file of a message. Pictures are loaded without this. */
  async load({ chat, order, content }: Message): Promise<void> {
    if (content.is === 'file' && content.file.id) await this.#write(chat, async (rows) => load(rows, chat, order, content.file))
  }

  /** Deletes a message on this device only. One that is not sent yet is not sent any more. */
  async remove({ chat, order }: Pick<Message, 'chat' | 'order'>): Promise<void> {
    await this.#write(chat, (rows) => remove(rows, chat, order))
  }

  /** The person has seen all messages of a chat. */
  async markRead(chat: string): Promise<void> {
    // Without this check, a page that marks each change as read would never rest.
    if (!(await this.#options.store.read((rows) => rows.get('chats', chat)))?.unread) return
    await this.#write(chat, async (rows) => rows.put('chats', { ...(await chatOf(rows, chat, Date.now())), unread: 0 }))
  }

  /** Changes what this device keeps about a chat. */
  async change(chat: string, change: Partial<Pick<Chat, 'draft' | 'isPinned' | 'isMuted' | 'isArchived' | 'isAsking' | 'hasLeft' | 'onlyAdminsPost'>>): Promise<void> {
    await this.#change([chat], async (rows) => {
      rows.put('chats', { ...(await chatOf(rows, chat, Date.now())), ...change })
      if (change.isAsking === false && !isGroup(chat)) await updatePerson(rows, chat, { isContact: true })
    })
    // A stranger gets a read mark only when accepted.
    if (change.isAsking === false) this.#tell({ is: 'work', chat })
  }

  /** Tells a person, or a group, that this user is writing. It may be lost. */
  typing(chat: string, isTyping: boolean): void {
    this.#tell({ is: 'tell-typing', chat, isTyping })
  }

  /** Whether a person is there now, as far as this user may see it. `askPresence` finds out. */
  isOnline(user: string): boolean {
    return (this.#online.get(user)?.size ?? 0) > 0
  }

  /** Asks whether a person is there. An answer is a change. */
  askPresence(user: string): void {
    this.#tellPresence(this.#isPresent, user)
  }

  /** Tells the contacts that may see it whether a person uses this page. */
  present(isPresent: boolean): void {
    this.#isPresent = isPresent
    this.#tellPresence(isPresent)
  }

  /** How many messages are not sent yet. */
  async waiting(): Promise<number> {
    return this.#options.store.read(async (rows) => {
      const [queued, transfers] = [await rows.scan('outbox'), await rows.scan('transfers')]
      return queued.filter(({ statusOf }) => !statusOf).length + transfers.filter(({ is }) => is === 'upload').length
    })
  }

  /** To be called when the network is back, or the page is visible again. */
  check(): void {
    this.#link?.check()
  }

  close(): void {
    this.#connection = { is: 'offline' }
    for (const bot of this.#bots) bot.end()
    this.#people.forget()
    this.#owner.close()
    this.#options.store.close()
  }

  /** Changes a chat, and sends what is new in it. */
  async #write(chat: string, work: Work): Promise<void> {
    if (!(await this.#change([chat], work))) throw new Error('this device has no account')
    this.#tell({ is: 'work', chat })
  }

  /** Returns false, and stores nothing, if there is no account: another page may have signed out. */
  async #change(chats: string[], work: Work): Promise<boolean> {
    const isStored = await this.#options.store.write(async (rows) => {
      const account = await value(rows, 'account')
      if (account) await work(rows, account)
      return account !== undefined
    })
    if (isStored && chats.length > 0) this.#tell({ is: 'changed', chats })
    return isStored
  }

  /** Another device may have renamed this one. */
  async #removeDevice(): Promise<boolean> {
    const signal = AbortSignal.timeout(SIGN_OUT_WITHIN_MS)
    try {
      const { devices } = await this.accounts.listDevices({}, { signal })
      await this.accounts.removeDevice({ name: devices.find(({ isCaller }) => isCaller)?.name }, { signal })
      return true
    } catch (error) {
      // It may be removed already, for instance by a call whose answer was lost.
      return error instanceof Refusal && isRemoval(error.code)
    }
  }

  /** The key of a device that is being added. It is stored before it is sent, so that a repeated call has the same one. */
  async #keyFor(user: string): Promise<Uint8Array<ArrayBuffer>> {
    return this.#options.store.write(async (rows) => {
      // The cursor of one account would acknowledge the messages of another one.
      const account = await value(rows, 'account')
      if (account && !(this.isRemoved && isSame(account, this.#account))) throw new Error('this device has an account: sign out first')
      if (account && account.user !== user) throw new Error(OTHER_USER)
      return joiningKey(rows, user)
    })
  }

  async #enter(account: Account): Promise<Account> {
    const { store, nodes } = this.#options
    await store.write(async (rows) => {
      const before = await value(rows, 'account')
      if (before && before.user !== account.user) throw new Error(OTHER_USER)
      if (before && !isSame(before, account)) await forgetDevice(rows, before)
      keep(rows, 'account', account)
      rows.delete('values', 'joining')
    })
    // The people whom this user knows are no strangers to this device. Without the list, they are shown as strangers at first.
    const calls = callsOf(nodes, () => account)
    const [known, blocked] = await Promise.all([calls.listContacts({}).catch(() => undefined), calls.listBlocked({}).catch(() => undefined)])
    await store.write(async (rows) => {
      for (const contact of known?.contacts ?? []) await keepContact(rows, contact)
      if (!blocked) return
      for (const person of await rows.scan('people')) if (person.isBlocked) rows.put('people', { ...person, isBlocked: false })
      for (const user of blocked.users) await updatePerson(rows, user, { isBlocked: true })
    })
    this.#setAccount(account)
    this.#owner.tell({ is: 'account' })
    return account
  }

  #setAccount(account: Account | undefined): void {
    if (isSame(account, this.#account)) return
    this.#account = account
    this.#accountChange.abort()
    this.#accountChange = new AbortController()
    this.#people.forget()
    if (!account || this.#connection.is === 'ended') this.#hear({ is: 'connection', state: { is: 'offline' } })
    this.#emit({ is: 'account' })
  }

  /** Connects each account that this device gets, for as long as this page owns the session. */
  async #own(owned: AbortSignal): Promise<void> {
    const { store, nodes, isBackground, connect = (url) => new WebSocket(url) } = this.#options
    while (!owned.aborted) {
      const account = this.#account
      const replaced = new AbortController()
      const change = this.#accountChange.signal
      const lost = AbortSignal.any([owned, change, replaced.signal])
      const ended = new Promise((resolve) => lost.addEventListener('abort', resolve))
      const link = account && new Link({ store, account, nodes, lost, connect, isBackground, tell: (told) => this.#tell(told) })
      this.#link = link
      link?.tellPresence(this.#isPresent)
      // After a final goodbye the lock stays with this page, so that no other one tries the same in vain.
      if (!link || (await link.run())) await ended
      if (this.#link === link) this.#link = undefined
      if (lost.aborted) continue
      // The store has another account, or another holder. In the second case the page queues for the lock again.
      replaced.abort()
      await this.#readAccount()
      if (!change.aborted) return
    }
  }

  async #readAccount(): Promise<void> {
    this.#setAccount(await this.#options.store.read((rows) => value(rows, 'account')))
  }

  /** Tells this page and the others. */
  #tell(told: Told): void {
    this.#owner.tell(told)
    this.#hear(told)
  }

  #hear(told: Told): void {
    switch (told.is) {
      case 'opened':
        return this.#link?.report()
      case 'account':
        return void this.#readAccount().catch((error) => console.error('Roost cannot read its account', error))
      case 'work':
        return this.#link?.wake(told.chat)
      case 'tell-typing':
        return this.#signal(told.chat, (link) => link.tellTyping(told.chat, told.isTyping))
      case 'profile':
        return this.#link && this.refresh(told.user)
      case 'tell-presence':
        this.#signal(told.to, (link) => link.tellPresence(told.isOnline, told.to))
        // Another page was left, and this one is in use.
        if (!told.to && !told.isOnline && this.#isPresent) this.#tellPresence(true)
        return
      case 'presence': {
        const devices = this.#online.get(told.user) ?? new Set()
        this.#online.set(told.user, devices)
        if (told.isOnline) devices.add(told.device)
        else devices.delete(told.device)
        return this.#emit(told)
      }
      case 'connection':
        this.#connection = told.state
        if (told.state.is !== 'online') this.#online.clear()
        this.#people.wake()
        return this.#emit(told)
      case 'changed':
        for (const bot of this.#bots) bot.check(told.chats)
        return this.#emit(told)
      case 'typing':
      case 'progress':
        return this.#emit(told)
      case 'who':
      case 'me':
        return
    }
  }

  /** Sends a signal unless its recipient is blocked. The server checks that only for presence without a recipient. */
  #signal(to: string | undefined, send: (link: Link) => void): void {
    const link = this.#link
    if (!link || !to) return link && send(link)
    this.#options.store.read((rows) => rows.get('people', to)).then((person) => person?.isBlocked || send(link), console.warn)
  }

  #tellPresence(isOnline: boolean, to?: string): void {
    this.#signal(to, (link) => link.tellPresence(isOnline, to))
    this.#owner.tell({ is: 'tell-presence', isOnline, to })
  }

  /** An exception of a listener must not look like a failure of the store. */
  #emit(change: Change): void {
    for (const listener of this.#listeners) {
      try {
        listener(change)
      } catch (error) {
        console.error('A listener of Roost has failed', error)
      }
    }
  }
}

async function entryOf(rows: Reader, chat: Chat): Promise<ChatEntry> {
  const last = chat.last === undefined ? undefined : await rows.get('messages', [chat.id, chat.last])
  return { ...chat, person: await rows.get('people', chat.id), lastMessage: last && (await withQuote(rows, last)) }
}

const withQuotes = (rows: Reader, messages: Message[]): Promise<MessageEntry[]> => Promise.all(messages.map((message) => withQuote(rows, message)))

async function withQuote(rows: Reader, { reply, ...message }: Message): Promise<MessageEntry> {
  if (!reply) return message
  const { content } = (reply.order === undefined ? undefined : await rows.get('messages', [message.chat, reply.order])) ?? {}
  const isDeleted = reply.order !== undefined && (!content || content.is === 'deleted')
  const preview = content?.is === 'file' && isPicture(content.file) ? content.file.preview : undefined
  return { ...message, reply: { ...reply, text: content ? textOf(content) : '', preview, isDeleted } }
}

async function inMemory({ content, ...attachment }: Attachment): Promise<FileDraft> {
  return { ...attachment, bytes: new Uint8Array(await content.arrayBuffer()), type: content.type }
}

/** The device that a user has in this store, unless it is `removed`. Otherwise, the key for a new one. */
async function deviceOrKey(rows: Writer, user: string, removed?: Account): Promise<Account | Uint8Array<ArrayBuffer>> {
  const account = await value(rows, 'account')
  if (account && account.user !== user) throw new Error(OTHER_USER)
  return account && !isSame(account, removed) ? account : joiningKey(rows, user)
}

/** The next device of this store has its own place in the queue. */
async function forgetDevice(rows: Writer, removed: Account): Promise<void> {
  const cursor = await value(rows, 'cursor')
  if (cursor) keep(rows, 'formerCursor', cursor)
  for (const name of ['cursor', 'beforeJumps', 'isRemoved']) rows.delete('values', name)
  await giveUpSent(rows, removed)
  await showSignIn(rows, Date.now())
}

async function joiningKey(rows: Writer, user: string): Promise<Uint8Array<ArrayBuffer>> {
  const joining = await value(rows, 'joining')
  const key = joining?.user === user ? joining.key : random(32)
  keep(rows, 'joining', { user, key })
  return key as Uint8Array<ArrayBuffer>
}

/** The ending of a device's name. It follows from the key, so a repeated call has the same one. */
async function endingOf(key: Uint8Array<ArrayBuffer>): Promise<string> {
  return new DataView(await crypto.subtle.digest('SHA-256', key)).getUint32(0).toString(36)
}

/** The keys count, too: an account that is deleted and made again numbers its devices from 1. */
function isSame(a: Account | undefined, b: Account | undefined): boolean {
  return a?.user === b?.user && a?.device === b?.device && a?.key.join() === b?.key.join()
}

function random(bytes: number): Uint8Array<ArrayBuffer> {
  return crypto.getRandomValues(new Uint8Array(bytes))
}
