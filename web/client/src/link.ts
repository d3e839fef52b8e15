/** The owner's link to the cluster: it opens one connection after the other, and says in which state the device is. */

import { create } from '@bufbuild/protobuf'
import { Connection } from './connection.js'
import { type Account, isStoreFull, keep, type Reader, type Store, value, type Writer } from './core/store.js'
import { Files } from './files.js'
import { Code, type Epoch, EpochSchema, type Goodbye, type Welcome } from './gen/roost/v1/messaging_pb.js'
import { type ConnectionState, Replaced, type Told } from './owner.js'

/** First and longest pause between two attempts to connect. */
const PAUSE_MS = { first: 500, longest: 30_000 }

/** Failed attempts after which a node must answer an HTTP request before the next WebSocket is opened. */
const PROBE_AFTER_FAILURES = 4
const PROBE_WITHIN_MS = 5_000

/** Firefox delays each WebSocket to a host that has failed for longer, up to a minute (RFC 6455, section 7.2.3). HTTP requests do not count. */
async function isReachable(node: string): Promise<boolean> {
  const request = { method: 'HEAD', mode: 'no-cors', cache: 'no-store', signal: AbortSignal.timeout(PROBE_WITHIN_MS) } as const
  return fetch(`${node}/.well-known/host-meta`, request).then(({ status }) => status < 500, () => false)
}

/** Whether a session has ended because the account no longer has the device. */
export const isRemoval = (code: Code): boolean => code === Code.UNAUTHENTICATED || code === Code.REGISTERED_ELSEWHERE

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
  /** Set if the last write has failed. */
  #storeFault?: 'full' | 'storeFailed'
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
    this.#options.tell({ is: 'connection', state: this.#storeFault && state.is !== 'ended' ? { is: this.#storeFault } : state })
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
    const mustProbe = typeof document !== 'undefined' && this.#failures >= PROBE_AFTER_FAILURES
    if (mustProbe && !(await isReachable(this.#nodes[0] ?? ''))) return undefined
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
    if (!this.#storeFault) this.#failures = 0
    this.#epoch ??= epoch
    this.report({ is: 'online' })
    if (this.#isPresent) this.tellPresence(true)
  }

  async #isFinal(goodbye: Goodbye | undefined): Promise<boolean> {
    if (!goodbye?.error || goodbye.error.retryable) return false
    const { code } = goodbye.error
    if (code === Code.DISPLACED && this.#options.isBackground) return false
    if (code === Code.BAD_CURSOR) await this.#write(async (rows) => rows.delete('values', 'cursor'))
    if (code === Code.BAD_CURSOR) return false
    // Without this note a page only accepts messages until it has connected, so a full store does not matter.
    if (isRemoval(code)) await this.#write(async (rows) => keep(rows, 'isRemoved', true)).catch(console.warn)
    this.report({ is: 'ended', code })
    return true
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

  /** The device reports a fault from a write that fails until one that stores a row. */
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
      if (hasPut) this.#setStoreFault(undefined)
      return result
    } catch (error) {
      if (error instanceof Replaced || lost.aborted) throw new Replaced()
      this.#setStoreFault(isStoreFull(error) ? 'full' : 'storeFailed')
      throw error
    }
  }

  #setStoreFault(fault: 'full' | 'storeFailed' | undefined): void {
    if (this.#storeFault === fault) return
    this.#storeFault = fault
    this.report()
  }
}
