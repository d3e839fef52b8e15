/** The owner's link to the cluster: it opens one connection after the other, and says in which state the device is. */

import { create } from '@bufbuild/protobuf'
import { Connection } from './connection.js'
import { type Account, keep, type Reader, type Store, value, type Writer } from './core/store.js'
import { Files } from './files.js'
import { Code, type Epoch, EpochSchema, type Goodbye, type Welcome } from './gen/roost/v1/messaging_pb.js'
import { type ConnectionState, Replaced, type Told } from './owner.js'

/** First and longest pause between two attempts to connect. */
const PAUSE_MS = { first: 500, longest: 30_000 }

export interface LinkOptions {
  store: Store
  account: Account
  /** The nodes of the cluster, as URLs. */
  nodes: string[]
  /** Tells this page and the others. */
  tell: (told: Told) => void
  /** When it is aborted, another page owns the session, or the account has changed. */
  lost: AbortSignal
  connect: (url: string) => WebSocket
  isBackground?: boolean
}

export class Link {
  readonly #options: LinkOptions
  readonly #files: Files
  /** The number is random, because signing out erases the store, and a count would begin again. */
  readonly #holder = Math.random()
  #hasClaimed = false
  #nodes: string[]
  #connection?: Connection
  #state: ConnectionState = { is: 'connecting' }
  /** The last write has failed. */
  #isFull = false
  #epoch?: Epoch
  #failures = 0
  #retry?: () => void
  #isPresent = false

  constructor(options: LinkOptions) {
    this.#options = options
    this.#nodes = [...options.nodes]
    // With the lowest epoch, a session displaces no other one.
    if (options.isBackground) this.#epoch = create(EpochSchema)
    this.#files = new Files({ ...options, write: (work) => this.#write(work), onReady: (chat) => this.wake(chat) })
    options.lost.addEventListener('abort', () => {
      this.#connection?.end()
      this.#retry?.()
    })
  }

  /** Runs until another page owns the session, or the device may not log in any more. Returns true in the second case. */
  async run(): Promise<boolean> {
    const { lost } = this.#options
    this.report()
    while (!lost.aborted) {
      try {
        const goodbye = await this.#connect()
        // A page that wakes up finds its connection closed. That is no news for the other pages.
        await this.#options.store.read((rows) => this.#checkHolder(rows))
        if (await this.#isFinal(goodbye)) return true
        await this.#pause(goodbye)
      } catch (error) {
        if (error instanceof Replaced || lost.aborted) return false
        console.error('Roost cannot connect', error)
        await this.#pause()
      }
    }
    return false
  }

  /** A chat has new messages or files to send, or messages to mark as read. */
  wake(chat: string): void {
    if (this.#hasClaimed) void this.#files.wake()
    this.#connection?.wake(chat)
    this.#retry?.()
  }

  /** The network is back, or the page is visible again: connects now, or checks the connection. */
  check(): void {
    if (this.#hasClaimed) void this.#files.wake(true)
    this.#connection?.say((session) => session.ping(Date.now()))
    this.#retry?.()
  }

  /** Tells all pages the state of the connection. */
  report(state = this.#state): void {
    this.#state = state
    if (this.#options.lost.aborted) return
    this.#options.tell({ is: 'connection', state: this.#isFull && state.is !== 'ended' ? { is: 'full' } : state })
  }

  tellTyping(chat: string, isTyping: boolean): void {
    this.#connection?.say((session) => session.typing(chat, isTyping))
  }

  /** Tells the contacts that may see it, or asks one person for the same. */
  tellPresence(isOnline: boolean, to?: string): void {
    if (!to) this.#isPresent = isOnline
    this.#connection?.say((session) => session.present(isOnline, to))
  }

  /** Returns when the connection has ended, with the server's reason if it has given one. */
  async #connect(): Promise<Goodbye | undefined> {
    const { account, store, tell, lost, connect } = this.#options
    if (!this.#hasClaimed) await this.#claim()
    const cursor = await store.read((rows) => value(rows, 'cursor'))
    const beforeJumps = await store.read((rows) => value(rows, 'beforeJumps'))
    if (lost.aborted) return undefined
    this.#connection = new Connection(connect(`${this.#nodes[0]?.replace(/^http/, 'ws')}/session`), {
      store: { read: (work) => store.read(work), write: (work) => this.#write(work) },
      login: { ...account, cursor, beforeJumps, epoch: this.#epoch },
      tell,
      onOpened: (welcome) => this.#opened(welcome),
      onFiles: () => void this.#files.wake(),
    })
    return this.#connection.ended
  }

  /** Makes this page the holder of the session. */
  async #claim(): Promise<void> {
    const { account, lost } = this.#options
    await this.#watched(async (rows) => {
      const stored = await value(rows, 'account')
      if (lost.aborted || stored?.user !== account.user || stored.device !== account.device) throw new Replaced()
      keep(rows, 'holder', this.#holder)
    })
    this.#hasClaimed = true
    void this.#files.wake()
  }

  #opened({ epoch }: Welcome): void {
    if (!this.#isFull) this.#failures = 0
    this.#epoch ??= epoch
    this.report({ is: 'online' })
    if (this.#isPresent) this.tellPresence(true)
  }

  async #isFinal(goodbye: Goodbye | undefined): Promise<boolean> {
    if (!goodbye?.error || goodbye.error.retryable) return false
    const { code } = goodbye.error
    if (code === Code.DISPLACED && this.#options.isBackground) return false
    if (code === Code.BAD_CURSOR) await this.#write(async (rows) => rows.delete('values', 'cursor'))
    else this.report({ is: 'ended', code })
    return code !== Code.BAD_CURSOR
  }

  /** Waits before the next attempt, which goes to the nodes that the server has named, then to the others, and then to the last one. */
  async #pause(goodbye?: Goodbye): Promise<void> {
    if (this.#options.lost.aborted) return
    this.report({ is: 'offline' })
    this.#nodes = [...new Set([...(goodbye?.servers ?? []), ...this.#nodes.slice(1), ...this.#nodes.slice(0, 1)])]
    const pause = Math.min(PAUSE_MS.first * 2 ** this.#failures++, PAUSE_MS.longest) * Math.random()
    let timer: ReturnType<typeof setTimeout> | undefined
    await new Promise<void>((resolve) => {
      this.#retry = resolve
      timer = setTimeout(resolve, Math.max(Number(goodbye?.afterMs ?? 0n), pause))
      // A listener of the report may have closed the device.
      if (this.#options.lost.aborted) resolve()
    })
    clearTimeout(timer)
  }

  /** A change of the store that only the holder of the session may make. */
  #write<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return this.#watched(async (rows) => {
      await this.#checkHolder(rows)
      return work(rows)
    })
  }

  async #checkHolder(rows: Reader): Promise<void> {
    if ((await value(rows, 'holder')) !== this.#holder) throw new Replaced()
  }

  /** The device is `full` from a write that fails until one that stores a row. */
  async #watched<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    const { store, lost } = this.#options
    let hasPut = false
    const noting = (rows: Writer): Writer => ({
      get: (table, key) => rows.get(table, key),
      scan: (table, range) => rows.scan(table, range),
      delete: (table, key) => rows.delete(table, key),
      put: (table, row) => ((hasPut = true), rows.put(table, row)),
    })
    try {
      const result = await store.write((rows) => work(noting(rows)))
      if (hasPut) this.#setFull(false)
      return result
    } catch (error) {
      if (error instanceof Replaced || lost.aborted) throw new Replaced()
      this.#setFull(true)
      throw error
    }
  }

  #setFull(isFull: boolean): void {
    if (this.#isFull === isFull) return
    this.#isFull = isFull
    this.report()
  }
}
