/**
 * The owner's connection to the cluster: it opens sessions one after the other, and carries out what they ask for.
 *
 * Everything that comes from the server is stored before it is acknowledged. Work on the store is done in order, one
 * transaction after the other.
 */

import { fromBinary, toBinary } from '@bufbuild/protobuf'
import { bodyOf } from './core/files.js'
import { answered, outgoing } from './core/outbox.js'
import { takeEntries, takeReceipt } from './core/inbox.js'
import { type Cursor, type Effect, fromWire, type Outgoing, Session } from './core/session.js'
import { type Account, isGroup, keep, type Store, value, type Writer } from './core/store.js'
import {
  ClientFrameSchema,
  Code,
  type Epoch,
  type Goodbye,
  type Receipts,
  ServerFrameSchema,
  type Signal,
} from './gen/roost/v1/messaging_pb.js'
import { Files } from './files.js'
import type { ConnectionState, Told } from './owner.js'

/** First and longest pause between two attempts to connect. */
const PAUSE_MS = { first: 500, longest: 30_000 }
/** How long a connection may take to open. */
const OPEN_WITHIN_MS = 10_000

export interface LinkOptions {
  store: Store
  account: Account
  /** The nodes of the cluster, as URLs. */
  nodes: string[]
  /** Tells this page and the others. */
  tell: (told: Told) => void
  /** When it is aborted, another page owns the session. */
  lost: AbortSignal
  connect: (url: string) => WebSocket
}

/** Another page has become the owner of the session. */
class Replaced extends Error {
  override name = 'Replaced'
}

export class Link {
  readonly #options: LinkOptions
  readonly #files: Files
  /** The ids of the messages that this session has. */
  readonly #sent = new Set<string>()
  #holder = 0
  #nodes: string[]
  #session?: Session
  #socket?: WebSocket
  #timer?: ReturnType<typeof setTimeout>
  #work: Promise<void> = Promise.resolve()
  #acknowledged?: Cursor
  #epoch?: Epoch
  #failures = 0
  #retry?: () => void
  #hangUp?: () => void
  #reading = new Map<string, number>()
  #isPresent = false

  constructor(options: LinkOptions) {
    this.#options = options
    this.#nodes = [...options.nodes]
    this.#files = new Files({ ...options, write: (work) => this.#write(work), onReady: () => this.wake() })
  }

  /** Runs until another page owns the session, or the device may not log in any more. */
  async run(): Promise<void> {
    const { store, lost } = this.#options
    lost.addEventListener('abort', () => this.#end())
    this.#holder = await store.write(async (rows) => {
      const next = ((await value(rows, 'holder')) ?? 0) + 1
      keep(rows, 'holder', next)
      return next
    })
    void this.#files.wake()
    this.#report({ is: 'connecting' })
    while (!lost.aborted) {
      const goodbye = await this.#connect(this.#nodes[0] ?? '')
      if (lost.aborted) return
      const code = goodbye?.error?.code
      if (goodbye?.error && !goodbye.error.retryable && code !== Code.BAD_CURSOR) {
        this.#report({ is: 'ended', code: code ?? 0 })
        return
      }
      if (code === Code.BAD_CURSOR) await this.#write(async (rows) => rows.delete('values', 'cursor'))
      this.#report({ is: 'offline' })
      this.#nodes = next(this.#nodes, goodbye?.servers ?? [])
      await this.#pause(Number(goodbye?.afterMs ?? 0n))
    }
  }

  /** There are new messages or files to send, or messages to mark as read. */
  wake(): void {
    void this.#files.wake()
    if (!this.#session) return this.#retry?.()
    this.#enqueue(async () => {
      await this.#sendWaiting()
      await this.#markRead()
    })
  }

  /** The network is back, or the page is visible again: connects now, or checks the connection. */
  check(): void {
    void this.#files.wake(true)
    if (this.#session) this.#perform(this.#session.wake(Date.now()))
    else this.#retry?.()
  }

  tellTyping(chat: string, isTyping: boolean): void {
    if (this.#session) this.#perform([this.#session.typing(chat, isTyping)])
  }

  /** Tells everybody who may see it, or asks one person for the same. */
  tellPresence(isOnline: boolean, to?: string): void {
    if (!to) this.#isPresent = isOnline
    if (this.#session) this.#perform([this.#session.present(isOnline, to)])
  }

  /** Returns when the connection has ended, with the server's reason if it has given one. */
  async #connect(node: string): Promise<Goodbye | undefined> {
    const { account, store } = this.#options
    const cursor = await store.read((rows) => value(rows, 'cursor'))
    const socket = this.#options.connect(`${node.replace(/^http/, 'ws')}/session`)
    socket.binaryType = 'arraybuffer'
    const late = setTimeout(() => this.#end(), OPEN_WITHIN_MS)
    return new Promise((resolve) => {
      const session = new Session({ ...account, cursor, epoch: this.#epoch }, randomBits, Date.now())
      let goodbye: Goodbye | undefined
      socket.onopen = () => {
        clearTimeout(late)
        this.#session = session
        this.#socket = socket
        this.#sent.clear()
        this.#perform([session.hello()])
      }
      socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
        const frame = fromBinary(ServerFrameSchema, new Uint8Array(data))
        if (frame.frame.case === 'goodbye') goodbye = frame.frame.value
        if (this.#session === session) this.#perform(session.receive(frame, Date.now()))
      }
      // Nothing may wait for `close`: Node.js sends none after a failed attempt, and none while the other side is silent.
      socket.onclose = socket.onerror = () => this.#end()
      this.#hangUp = () => {
        clearTimeout(late)
        socket.onopen = socket.onmessage = socket.onclose = socket.onerror = () => {}
        socket.close()
        resolve(goodbye)
      }
    })
  }

  /** Carries out effects: frames leave at once, and changes of the store are queued. */
  #perform(effects: Effect[]): void {
    const session = this.#session
    if (!session) return
    for (const effect of effects) {
      switch (effect.is) {
        case 'write':
          this.#socket?.send(toBinary(ClientFrameSchema, effect.frame))
          break
        case 'opened':
          this.#failures = 0
          this.#epoch ??= effect.welcome.epoch
          this.#acknowledged = effect.welcome.cursor && fromWire(effect.welcome.cursor)
          this.#report({ is: 'online' })
          if (this.#isPresent) this.tellPresence(true)
          this.wake()
          break
        case 'stamp':
          this.#enqueue(() => this.#stamp(session, effect.messages))
          break
        case 'answered':
          this.#enqueue(async () => {
            this.#changed([await this.#write((rows) => answered(rows, effect.message, effect.answer))])
          })
          break
        case 'entries':
          this.#enqueue(async () => {
            const { account } = this.#options
            const take = (rows: Writer) => takeEntries(rows, account, effect.entries, Date.now())
            this.#changed([...(await this.#write(take))])
            void this.#files.wake()
            const cursor = await this.#options.store.read((rows) => value(rows, 'cursor'))
            if (cursor && this.#session === session) this.#perform([session.acknowledge(cursor)])
          })
          break
        case 'acknowledged':
          this.#acknowledged = effect.cursor
          this.#enqueue(() => this.#markRead())
          break
        case 'receipts':
          this.#enqueue(() => this.#takeReceipts(session, effect.receipts))
          break
        case 'read':
          this.#enqueue(() => this.#isRead(effect.from, effect.isMarked))
          break
        case 'signal':
          this.#hear(effect.signal)
          break
        case 'ended':
          this.#end()
          break
      }
    }
    this.#schedule()
  }

  #hear({ from, device, signal }: Signal): void {
    const { tell } = this.#options
    if (signal.case === 'typing') tell({ is: 'typing', chat: from, by: from, isTyping: signal.value })
    if (signal.case === 'presence') tell({ is: 'presence', user: from, device, isOnline: signal.value.online })
  }

  async #stamp(session: Session, messages: Outgoing[]): Promise<void> {
    const kept = await this.#write(async (rows) => {
      const kept: Outgoing[] = []
      for (const message of messages) {
        const queued = await rows.get('outbox', [message.to, message.order])
        // The user may have deleted it meanwhile.
        if (!queued) continue
        rows.put('outbox', { ...queued, sentAtMs: message.sentAtMs })
        kept.push(message)
      }
      return kept
    })
    if (this.#session !== session) return
    for (const to of new Set(messages.map((message) => message.to))) {
      const those = kept.filter((message) => message.to === to)
      this.#perform(session.stamped(to, those, Date.now()))
    }
  }

  async #sendWaiting(): Promise<void> {
    const session = this.#session
    const waiting = await this.#options.store.read((rows) => rows.scan('outbox'))
    const fresh = waiting.filter((message) => !this.#sent.has(message.id))
    if (!session || this.#session !== session || fresh.length === 0) return
    for (const message of fresh) this.#sent.add(message.id)
    this.#perform(session.send(fresh.map(outgoing), Date.now()))
  }

  /** Marks chats as read, as far as this device has acknowledged them. */
  async #markRead(): Promise<void> {
    const session = this.#session
    const acknowledged = this.#acknowledged
    const chats = await this.#options.store.read((rows) => rows.scan('chats'))
    if (!session || this.#session !== session || !acknowledged) return
    for (const { id, lastFrom, isReadTo, unread, isAsking } of chats) {
      if (!lastFrom || unread > 0 || isAsking || lastFrom.order <= (isReadTo ?? 0)) continue
      const { at, order, place } = lastFrom
      const isThere = at.incarnation === acknowledged.incarnation && at.seq <= acknowledged.seq
      if (!isThere || this.#reading.get(id) === order) continue
      this.#reading.set(id, order)
      this.#perform([session.markRead(id, at, place)])
    }
  }

  async #isRead(chat: string, isMarked: boolean): Promise<void> {
    const order = this.#reading.get(chat)
    this.#reading.delete(chat)
    if (order === undefined || !isMarked) return
    await this.#write(async (rows) => {
      const row = await rows.get('chats', chat)
      if (row) rows.put('chats', { ...row, isReadTo: Math.max(row.isReadTo ?? 0, order) })
    })
    await this.#markRead()
  }

  async #takeReceipts(session: Session, { receipts, missedUpTo }: Receipts): Promise<void> {
    const changed = await this.#write(async (rows) => {
      if (missedUpTo > 0n) await askAgain(rows)
      const chats: string[] = []
      for (const receipt of receipts) {
        const chat = await takeReceipt(rows, receipt)
        if (chat) chats.push(chat)
      }
      return chats
    })
    this.#changed(changed)
    const last = receipts.reduce((last, { revision }) => (revision > last ? revision : last), missedUpTo)
    if (this.#session !== session) return
    this.#perform([session.acknowledgeReceipts(last)])
    if (missedUpTo > 0n) await this.#sendWaiting()
  }

  /** A change of the store that only the owner of the session may make. */
  #write<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return this.#options.store.write(async (rows) => {
      if ((await value(rows, 'holder')) !== this.#holder) throw new Replaced('another page owns the session')
      return work(rows)
    })
  }

  #enqueue(work: () => Promise<void>): void {
    const session = this.#session
    this.#work = this.#work.then(async () => {
      // A later session gets everything again that was not acknowledged.
      if (this.#session !== session) return
      try {
        await work()
      } catch (error) {
        if (!(error instanceof Replaced)) {
          console.error('Roost cannot store what has come', error)
          this.#report({ is: 'full' })
        }
        if (this.#session === session) this.#end()
      }
    })
  }

  #end(): void {
    clearTimeout(this.#timer)
    this.#session = undefined
    this.#hangUp?.()
    this.#hangUp = undefined
    this.#socket = undefined
    this.#reading.clear()
    this.#retry?.()
  }

  #schedule(): void {
    clearTimeout(this.#timer)
    const session = this.#session
    if (!session) return
    const delay = Math.max(0, session.wakeAtMs() - Date.now())
    this.#timer = setTimeout(() => this.#perform(session.wake(Date.now())), delay)
  }

  async #pause(afterMs: number): Promise<void> {
    const pause = Math.min(PAUSE_MS.first * 2 ** this.#failures, PAUSE_MS.longest)
    this.#failures += 1
    await new Promise<void>((resolve) => {
      const timer = setTimeout(resolve, Math.max(afterMs, pause * Math.random()))
      this.#retry = () => {
        clearTimeout(timer)
        resolve()
      }
    })
    this.#retry = undefined
  }

  #report(state: ConnectionState): void {
    this.#options.tell({ is: 'connection', state })
  }

  #changed(chats: string[]): void {
    if (chats.length > 0) this.#options.tell({ is: 'changed', chats: [...new Set(chats)] })
  }
}

/** Receipts are missing, so the status of all open messages is asked for by sending them again under the same ids. */
async function askAgain(rows: Writer): Promise<void> {
  for (const chat of await rows.scan('chats')) {
    const range = { first: [chat.id], last: [chat.id, Infinity], isBackwards: true, limit: 1_000 }
    for (const message of await rows.scan('messages', range)) {
      const { content, place, sent, isMine, order, id, sentAtMs } = message
      if (!isMine || !place || sent?.is !== 'accepted' || !('text' in content) || !sentAtMs) continue
      if (!isGroup(chat.id) && chat.delivered && place.seq <= chat.delivered.seq) break
      // Without its place, no watermark covers the message until it is answered.
      rows.put('messages', { ...message, place: undefined, sent: { is: 'accepted' } })
      rows.put('outbox', { order, id, to: chat.id, ...bodyOf(content), sentAtMs })
    }
  }
}

/** The nodes to try next: those that the server has named, then the others, and the last one at the end. */
function next(nodes: string[], named: string[]): string[] {
  const [last, ...others] = nodes
  return [...new Set([...named, ...others, ...(last === undefined ? [] : [last])])]
}

function randomBits(): bigint {
  const [number] = crypto.getRandomValues(new BigUint64Array(1))
  return ((number ?? 1n) >> 1n) | 1n
}
