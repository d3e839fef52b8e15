/**
 * One WebSocket with one session: it carries out what the session asks for.
 *
 * Everything that comes from the server is stored before it is acknowledged. Work on the store is done in order, one transaction after
 * the other. After a failure nothing more is stored, because a later frame would move the cursor over what is missing.
 */

import { toBinary } from '@bufbuild/protobuf'
import { decoded, outgoing } from './core/body.js'
import { takeEntries } from './core/inbox.js'
import { answered, stamp } from './core/outbox.js'
import { sendable, takeWelcome } from './core/restoration.js'
import { covers, type Cursor, type Effect, fromWire, type Login, type Outgoing, Session } from './core/session.js'
import type { Account, Chat, Store } from './core/store.js'
import { takeReceipts } from './core/ticks.js'
import {
  ClientFrameSchema,
  type Entries,
  type Goodbye,
  type Receipts,
  type SendAnswer,
  ServerFrameSchema,
  type Signal,
  type Welcome,
} from './gen/roost/v1/messaging_pb.js'
import { Replaced, type Told } from './owner.js'

/** How long a node may take to welcome a session. */
const OPEN_WITHIN_MS = 10_000
const PROFILE_TOPIC = 'roost:profile'

export interface ConnectionOptions {
  /** Its writes fail if another page owns the session. */
  store: Pick<Store, 'read' | 'write'>
  login: Login & Account
  /** Tells this page and the others. */
  tell: (told: Told) => void
  onOpened: (welcome: Welcome) => void
  /** There may be new files to load or to upload. */
  onFiles: () => void
}

export class Connection {
  /** Resolves when the connection has ended and its work is stored, with the server's reason if it has given one. */
  readonly ended: Promise<Goodbye | undefined>
  readonly #options: ConnectionOptions
  readonly #socket: WebSocket
  readonly #session: Session
  /** The ids of the messages that the session has, until their answers are stored. */
  readonly #sent = new Set<string>()
  /** The chats that may have something to send. */
  readonly #woken = new Set<string>()
  /** The chats whose read mark waits for an acknowledgement. */
  readonly #unmarked = new Set<string>()
  /** The last read mark that was sent, for each chat. */
  readonly #marked = new Map<string, Cursor>()
  #state: 'opening' | 'open' | 'ended' = 'opening'
  #hasFailed = false
  #work: Promise<void> = Promise.resolve()
  #acknowledged?: Cursor
  #timer: ReturnType<typeof setTimeout>
  #resolve?: (goodbye: Goodbye | undefined) => void

  constructor(socket: WebSocket, options: ConnectionOptions) {
    this.#options = options
    this.#socket = socket
    this.#session = new Session(options.login, randomBits, Date.now())
    this.ended = new Promise((resolve) => (this.#resolve = resolve))
    this.#timer = setTimeout(() => this.end(), OPEN_WITHIN_MS)
    socket.binaryType = 'arraybuffer'
    socket.onopen = () => this.#perform([this.#session.hello()])
    socket.onclose = socket.onerror = () => this.end()
    socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
      const frame = decoded(ServerFrameSchema, new Uint8Array(data))
      this.#perform(frame ? this.#session.receive(frame, Date.now()) : [{ is: 'ended' }])
    }
  }

  /** A chat has new messages to send, or messages to mark as read. */
  wake(chat: string): void {
    if (this.#state !== 'open' || this.#woken.has(chat)) return
    this.#woken.add(chat)
    this.#enqueue(async () => {
      this.#woken.delete(chat)
      await this.#sendWaiting(chat)
      await this.#markRead(await this.#options.store.read((rows) => rows.get('chats', chat)))
    })
  }

  /** Sends a frame that may be lost. */
  say(effect: (session: Session) => Effect): void {
    if (this.#state === 'open') this.#perform([effect(this.#session)])
  }

  /** Does not wait for the socket: on a dead network it takes a minute to close. */
  end(goodbye?: Goodbye): void {
    if (this.#state === 'ended') return
    this.#state = 'ended'
    clearTimeout(this.#timer)
    this.#socket.close()
    void this.#work.then(() => this.#resolve?.(goodbye))
  }

  /** Frames leave at once, and changes of the store are queued. */
  #perform(effects: Effect[]): void {
    for (const effect of effects) if (this.#state !== 'ended') this.#carryOut(effect)
    if (this.#state !== 'open') return
    clearTimeout(this.#timer)
    this.#timer = setTimeout(() => this.#perform(this.#session.wake(Date.now())), this.#session.wakeAtMs() - Date.now())
  }

  #carryOut(effect: Effect): void {
    switch (effect.is) {
      case 'write':
        return this.#socket.send(toBinary(ClientFrameSchema, effect.frame))
      case 'opened':
        return this.#open(effect.welcome)
      case 'stamp':
        return this.#enqueue(() => this.#stamp(effect.to, effect.messages))
      case 'answered':
        return this.#enqueue(() => this.#takeAnswer(effect.message, effect.answer))
      case 'entries':
        return this.#enqueue(() => this.#takeEntries(effect.entries))
      case 'receipts':
        return this.#enqueue(() => this.#takeReceipts(effect.receipts))
      case 'acknowledged':
        this.#acknowledged = effect.cursor
        return this.#unmarked.forEach((chat) => this.wake(chat))
      case 'read':
        return this.#enqueue(() => this.#isRead(effect.from, effect.upTo))
      case 'signal':
        return this.#hear(effect.signal)
      case 'ended':
        return this.end(effect.goodbye)
    }
  }

  #open(welcome: Welcome): void {
    const { store, onOpened, onFiles } = this.#options
    this.#state = 'open'
    this.#acknowledged = welcome.cursor && fromWire(welcome.cursor)
    this.#enqueue(async () => {
      if (await store.write((rows) => takeWelcome(rows, this.#options.login.user, welcome))) onFiles()
      await this.#sendWaiting()
      for (const chat of await store.read((rows) => rows.scan('chats'))) await this.#markRead(chat)
    })
    onOpened(welcome)
  }

  #hear({ from, device, signal }: Signal): void {
    const { tell } = this.#options
    if (signal.case === 'typing') tell({ is: 'typing', chat: from, by: from, isTyping: signal.value })
    if (signal.case === 'news' && signal.value.topic === PROFILE_TOPIC) tell({ is: 'profile', user: from })
    if (signal.case === 'presence') tell({ is: 'presence', user: from, device, isOnline: signal.value.online })
  }

  /** Gives the session what is new in the outbox, of one chat or of all. */
  async #sendWaiting(chat?: string): Promise<void> {
    const { store, login } = this.#options
    const range = chat === undefined ? {} : { first: [chat], last: [chat, Infinity] }
    const waiting = await store.read((rows) => sendable(rows, login.user, range))
    const fresh = waiting.filter(({ id }) => !this.#sent.has(id))
    for (const { id } of fresh) this.#sent.add(id)
    this.#perform(this.#session.send(fresh.map(outgoing), Date.now()))
  }

  async #stamp(to: string, messages: Outgoing[]): Promise<void> {
    if (this.#state === 'ended') return
    const kept = await this.#options.store.write((rows) => stamp(rows, messages))
    this.#perform(this.#session.stamped(to, kept, Date.now()))
  }

  async #takeAnswer(message: Outgoing, answer: SendAnswer): Promise<void> {
    await this.#options.store.write((rows) => answered(rows, message, answer, this.#session.serverTimeMs(Date.now())))
    this.#sent.delete(message.id)
    this.#changed([message.to])
    // Later messages may have waited for the new place.
    if (message.isRepeated) this.wake(message.to)
  }

  async #takeEntries(entries: Entries): Promise<void> {
    const { store, login, onFiles } = this.#options
    const { cursor, chats, unmarked } = await store.write((rows) => takeEntries(rows, login, entries, Date.now()))
    for (const chat of unmarked) this.#unmarked.add(chat)
    this.#perform([this.#session.acknowledge(cursor)])
    this.#changed(chats)
    onFiles()
  }

  async #takeReceipts(frame: Receipts): Promise<void> {
    this.#changed(await this.#options.store.write((rows) => takeReceipts(rows, frame)))
    const last = frame.receipts.reduce((last, { revision }) => (revision > last ? revision : last), frame.missedUpTo)
    this.#perform([this.#session.acknowledgeReceipts(last)])
    if (frame.missedUpTo > 0n) await this.#sendWaiting()
  }

  /** Tells the server that a chat is read, as soon as this device has acknowledged its messages. */
  async #markRead(chat: Chat | undefined): Promise<void> {
    if (!chat?.lastFrom) return
    const { id, lastFrom, isReadTo = 0, unread, isAsking } = chat
    this.#unmarked.delete(id)
    const marked = this.#marked.get(id)
    if (unread > 0 || isAsking || lastFrom.order <= isReadTo || (marked && covers(marked, lastFrom.at))) return
    if (!this.#acknowledged || !covers(this.#acknowledged, lastFrom.at)) return void this.#unmarked.add(id)
    this.#marked.set(id, lastFrom.at)
    this.#perform([this.#session.markRead(id, lastFrom.at, lastFrom.place)])
  }

  async #isRead(id: string, upTo: Cursor): Promise<void> {
    await this.#options.store.write(async (rows) => {
      const chat = await rows.get('chats', id)
      if (chat?.lastFrom && covers(upTo, chat.lastFrom.at)) rows.put('chats', { ...chat, isReadTo: chat.lastFrom.order })
    })
  }

  #enqueue(work: () => Promise<void>): void {
    this.#work = this.#work.then(async () => {
      if (this.#hasFailed) return
      await work().catch((error: unknown) => {
        // The next session gets everything again that is not stored.
        this.#hasFailed = true
        if (!(error instanceof Replaced)) console.error('Roost cannot use its store', error)
        this.end()
      })
    })
  }

  #changed(chats: string[]): void {
    if (chats.length > 0) this.#options.tell({ is: 'changed', chats: [...new Set(chats)] })
  }
}

function randomBits(): bigint {
  const [number] = crypto.getRandomValues(new BigUint64Array(1))
  return ((number ?? 1n) >> 1n) | 1n
}
