/**
 * Keeps the leader tab connected to the cluster: reconnects with backoff and reports the connection
 * state.
 */

import { create } from '@bufbuild/protobuf'
import { clearStep, fetchAccount, fetchNext, sendStates } from './account_sync.js'
import { type AccountsClient, createAccountsClient, isDeviceRemovedCode } from './accounts.js'
import { Connection } from './connection.js'
import { StorageError } from './core/errors.js'
import { hasHistoryWork } from './core/history_state.js'
import {
  type Credentials,
  getMetadata,
  observePuts,
  type ReadTransaction,
  type Store,
  setMetadata,
  type WriteTransaction,
} from './core/store.js'
import type { ConnectionState } from './core/types.js'
import type { Encryptor } from './encryption/index.js'
import { FileTransfers } from './file_transfers.js'
import {
  Code,
  type Epoch,
  EpochSchema,
  type Goodbye,
  type Welcome,
} from './gen/roost/v1/messaging_pb.js'
import { MediaClient } from './media_client.js'
import { StepRunner } from './step_runner.js'
import { LeadershipLostError, type TabMessage } from './tab_leader.js'

/** Initial and maximum backoff between connection attempts. */
const BACKOFF_MS = { first: 500, max: 30_000 }

/**
 * After this many failures, a node must respond to an HTTP probe before another WebSocket is
 * opened.
 */
const PROBE_AFTER_FAILURES = 4
/**
 * Timeout for a probe or a handshake. It doubles each time that a handshake times out, because the
 * runtime may repeat a slow name lookup for every attempt.
 */
const CONNECT_TIMEOUT_MS = { first: 10_000, max: 30_000 }
/** Time between checks for stalled history transfers. */
const STALL_CHECK_INTERVAL_MS = 60_000

/**
 * Probes a node over HTTP. After repeated WebSocket failures, Firefox delays new WebSockets to the
 * host by up to a minute (RFC 6455, section 7.2.3), but does not delay HTTP requests.
 */
async function isReachable(node: string, timeoutMs: number): Promise<boolean> {
  const request = {
    method: 'HEAD',
    mode: 'no-cors',
    cache: 'no-store',
    signal: AbortSignal.timeout(timeoutMs),
  } as const
  return fetch(`${node}/.well-known/host-meta`, request).then(
    ({ status }) => status < 500,
    () => false,
  )
}

export interface ReconnectorOptions {
  store: Store
  account: Credentials
  /** Base URLs of the cluster's nodes. */
  nodes: string[]
  /** Delivers a message to this tab and all others. */
  broadcast: (message: TabMessage) => void
  /** Aborted when another tab becomes the leader or the account changes. */
  stopSignal: AbortSignal
  connect: (url: string) => WebSocket
  /** Deletes all local data, because another device has asked for that. */
  wipe: () => Promise<void>
  encryptor: () => Promise<Encryptor>
  isBackground?: boolean
}

export class Reconnector {
  readonly #options: ReconnectorOptions
  readonly #accounts: AccountsClient
  readonly #transfers: FileTransfers
  readonly #history: StepRunner
  readonly #accountSync: StepRunner
  readonly #fetches: StepRunner
  readonly #clearing: StepRunner
  /** The store, with writes that fail once another tab is the leader. */
  readonly #fencedStore: Pick<Store, 'read' | 'write'> = {
    read: (fn) => this.#options.store.read(fn),
    write: (fn) => this.#write(fn),
  }
  /**
   * This tab's fencing token. It is random because signing out clears the store, so a counter would
   * restart and repeat earlier values.
   */
  readonly #leaderToken = Math.random()
  #hasClaimedLeadership = false
  #nodes: string[]
  #connection?: Connection
  #state: ConnectionState = { type: 'connecting' }
  /** Set if the last write failed. */
  #storeError?: { isFull: boolean }
  /** Epoch of this client's first session. The server uses it to determine the newer client. */
  #epoch?: Epoch
  #failures = 0
  #connectTimeoutMs = CONNECT_TIMEOUT_MS.first
  #endBackoff?: () => void
  #isPresent = false

  constructor(options: ReconnectorOptions) {
    this.#options = options
    this.#nodes = [...options.nodes]
    // A service worker uses the lowest epoch, so that its session never displaces another.
    if (options.isBackground) this.#epoch = create(EpochSchema)
    const onProgress = () => this.#connection?.handleTransferProgress()
    const { account, nodes, broadcast, stopSignal } = options
    this.#accounts = createAccountsClient(nodes, () => account, stopSignal)
    this.#transfers = new FileTransfers({
      ...options,
      accounts: this.#accounts,
      onProgress,
      write: (fn) => this.#write(fn),
      onReady: (chat) => this.flushChat(chat),
    })
    const store = this.#fencedStore
    const historyContext = { account, broadcast, store }
    const media = new MediaClient(account, nodes, stopSignal, onProgress)
    // The history code is loaded only if there is work.
    const historyStep = async (): Promise<boolean> =>
      (await store.read(hasHistoryWork)) &&
      (await import('./history/index.js')).step(historyContext, media)
    this.#history = new StepRunner('a history transfer', historyStep, stopSignal)
    const stallCheck = setInterval(() => this.scheduleHistory(), STALL_CHECK_INTERVAL_MS)
    const loadKeyring = account.isEncrypted
      ? async () => (await options.encryptor()).createKeyring()
      : undefined
    const context = { store, accounts: this.#accounts, loadKeyring }
    const syncStep = async (): Promise<boolean> => {
      if (this.#state.type !== 'online') return false
      if (!(await fetchAccount(context))) return sendStates(context)
      this.#connection?.flushAll()
      this.#scheduleSync()
      return true
    }
    const clearingStep = async (): Promise<boolean> => {
      if (!(await clearStep(context))) return false
      void this.#transfers.schedule()
      return true
    }
    const fetchStep = async () => this.#state.type === 'online' && fetchNext(context)
    this.#accountSync = new StepRunner('syncing the account', syncStep, stopSignal)
    this.#fetches = new StepRunner('fetching a group or profile', fetchStep, stopSignal)
    this.#clearing = new StepRunner('clearing a chat', clearingStep, stopSignal)
    stopSignal.addEventListener('abort', () => {
      clearInterval(stallCheck)
      this.#connection?.close()
      this.#endBackoff?.()
    })
  }

  /**
   * Runs until another tab becomes the leader (returns false) or the server permanently rejects the
   * device (returns true).
   */
  async run(): Promise<boolean> {
    const { stopSignal } = this.#options
    this.broadcastState()
    while (!stopSignal.aborted) {
      try {
        const goodbye = await this.#connect()
        // A tab that resumes from suspension finds its connection closed, but another tab may be
        // the leader by now. Check before reporting the disconnect to the other tabs.
        await this.#options.store.read((tx) => this.#assertLeader(tx))
        if (await this.#handleGoodbye(goodbye)) return true
        await this.#backOff(goodbye)
      } catch (error) {
        if (error instanceof LeadershipLostError || stopSignal.aborted) return false
        console.error('Roost: failed to connect', error)
        await this.#backOff()
      }
    }
    return false
  }

  /** Sends a chat's pending messages, files, read mark and state, and makes the queued fetches. */
  flushChat(chat?: string): void {
    this.#scheduleSync()
    if (chat === undefined) return
    if (this.#hasClaimedLeadership) void this.#transfers.schedule()
    this.#connection?.flushChat(chat)
    this.#endBackoff?.()
  }

  /** Advances history transfers. A service worker does not run long enough for that. */
  scheduleHistory(): void {
    if (this.#hasClaimedLeadership && !this.#options.isBackground) this.#history.schedule()
  }

  /** Connects immediately, or pings the server if already connected. */
  reconnect(): void {
    if (this.#hasClaimedLeadership) void this.#transfers.schedule(true)
    this.#connection?.sendBestEffort((session) => session.ping(Date.now()))
    this.#endBackoff?.()
  }

  /** Broadcasts the connection state to all tabs. */
  broadcastState(state = this.#state): void {
    this.#state = state
    if (this.#options.stopSignal.aborted) return
    this.#options.broadcast({
      type: 'connection',
      state:
        this.#storeError && state.type !== 'ended'
          ? { type: 'storeFailed', ...this.#storeError }
          : state,
    })
    if (this.#connection?.isCaughtUp) this.#options.broadcast({ type: 'caught-up' })
  }

  sendTyping(chat: string, isTyping: boolean): void {
    this.#connection?.sendBestEffort((session) => session.typing(chat, isTyping))
  }

  /** Publishes presence to subscribed contacts or, with `to`, requests that user's presence. */
  sendPresence(isOnline: boolean, to?: string): void {
    if (!to) this.#isPresent = isOnline
    this.#connection?.sendBestEffort((session) => session.presence(isOnline, to))
  }

  /** Opens a connection. When it closes, resolves with the server's goodbye, if any. */
  async #connect(): Promise<Goodbye | undefined> {
    const { account, store, broadcast, stopSignal, connect } = this.#options
    if (!this.#hasClaimedLeadership) await this.#claimLeadership()
    const timeoutMs = this.#connectTimeoutMs
    const mustProbe = typeof document !== 'undefined' && this.#failures >= PROBE_AFTER_FAILURES
    if (mustProbe && !(await isReachable(this.#nodes[0] ?? '', timeoutMs))) return undefined
    const encryptor = account.isEncrypted ? await this.#options.encryptor() : undefined
    const [cursor, seqsBeforeGaps, unreadable] = await store.read((tx) =>
      Promise.all([
        getMetadata(tx, 'cursor'),
        getMetadata(tx, 'seqsBeforeGaps'),
        getMetadata(tx, 'unreadable'),
      ]),
    )
    if (stopSignal.aborted) return undefined
    this.#connection = new Connection(
      connect(`${this.#nodes[0]?.replace(/^http/, 'ws')}/session`),
      {
        store: this.#fencedStore,
        login: { ...account, cursor, seqsBeforeGaps, unreadable, epoch: this.#epoch },
        accounts: this.#accounts,
        encryptor,
        broadcast,
        handshakeTimeoutMs: timeoutMs,
        onHandshakeTimeout: () => {
          this.#connectTimeoutMs = Math.min(2 * timeoutMs, CONNECT_TIMEOUT_MS.max)
        },
        onOpened: (welcome) => {
          this.#connectTimeoutMs = CONNECT_TIMEOUT_MS.first
          this.#handleOpened(welcome)
        },
        onTransfersChanged: () => {
          void this.#transfers.schedule()
          this.scheduleHistory()
          this.#scheduleSync()
        },
        onResponseStored: () => this.#clearing.schedule(),
      },
    )
    return this.#connection.closed
  }

  /** Stores this tab's fencing token. */
  async #claimLeadership(): Promise<void> {
    const { account, stopSignal } = this.#options
    await this.#monitoredWrite(async (tx) => {
      const storedAccount = await getMetadata(tx, 'account')
      if (
        stopSignal.aborted ||
        storedAccount?.user !== account.user ||
        storedAccount.device !== account.device
      )
        throw new LeadershipLostError()
      setMetadata(tx, 'leaderToken', this.#leaderToken)
    })
    this.#hasClaimedLeadership = true
    void this.#transfers.schedule()
    this.scheduleHistory()
    this.#scheduleSync()
  }

  #scheduleSync(): void {
    if (!this.#hasClaimedLeadership) return
    this.#clearing.schedule()
    this.#accountSync.schedule()
    this.#fetches.schedule()
  }

  #handleOpened({ epoch }: Welcome): void {
    if (!this.#storeError) this.#failures = 0
    this.#epoch ??= epoch
    this.broadcastState({ type: 'online' })
    if (this.#isPresent) this.sendPresence(true)
    this.#accountSync.schedule(true)
    this.#fetches.schedule(true)
  }

  /** Returns true if the server has permanently rejected the device. */
  async #handleGoodbye(goodbye: Goodbye | undefined): Promise<boolean> {
    if (!goodbye?.error || goodbye.error.retryable) return false
    const { code } = goodbye.error
    if (code === Code.DISPLACED && this.#options.isBackground) return false
    if (code === Code.BAD_CURSOR) await this.#write(async (tx) => tx.delete('metadata', 'cursor'))
    if (code === Code.BAD_CURSOR) return false
    // If this fails, the next attempt gets the same code.
    if (code === Code.DEVICE_WIPED) return this.#options.wipe().then(() => true)
    // Failing to store this flag is harmless: a new tab would just let the user queue messages
    // until it connects and is rejected too.
    if (isDeviceRemovedCode(code))
      await this.#write(async (tx) => setMetadata(tx, 'isRemoved', true)).catch(console.warn)
    this.broadcastState({ type: 'ended', code })
    return true
  }

  /**
   * Waits before the next attempt. Nodes are tried in this order: those that the server suggested,
   * the others, and the one that just failed.
   */
  async #backOff(goodbye?: Goodbye): Promise<void> {
    if (this.#options.stopSignal.aborted) return
    this.broadcastState({ type: 'offline' })
    this.#nodes = [
      ...new Set([
        ...(goodbye?.servers ?? []),
        ...this.#nodes.slice(1),
        ...this.#nodes.slice(0, 1),
      ]),
    ]
    const backoffMs =
      Math.min(BACKOFF_MS.first * 2 ** this.#failures++, BACKOFF_MS.max) * Math.random()
    let timer: ReturnType<typeof setTimeout> | undefined
    await new Promise<void>((resolve) => {
      this.#endBackoff = resolve
      timer = setTimeout(resolve, Math.max(Number(goodbye?.afterMs ?? 0n), backoffMs))
      // A state listener may have closed the client.
      if (this.#options.stopSignal.aborted) resolve()
    })
    clearTimeout(timer)
  }

  /** Runs a write transaction, or throws `LeadershipLostError` if this tab is not the leader. */
  #write<Result>(fn: (tx: WriteTransaction) => Promise<Result>): Promise<Result> {
    return this.#monitoredWrite(async (tx) => {
      await this.#assertLeader(tx)
      return fn(tx)
    })
  }

  async #assertLeader(tx: ReadTransaction): Promise<void> {
    if ((await getMetadata(tx, 'leaderToken')) !== this.#leaderToken)
      throw new LeadershipLostError()
  }

  /**
   * Runs a write transaction and tracks the store's health. After a write fails, the connection
   * state reports a store error until a later write successfully stores a row.
   */
  async #monitoredWrite<Result>(fn: (tx: WriteTransaction) => Promise<Result>): Promise<Result> {
    const { store, stopSignal } = this.#options
    let hasPut = false
    try {
      const result = await store.write((tx) => fn(observePuts(tx, () => (hasPut = true))))
      if (hasPut) this.#setStoreError(undefined)
      return result
    } catch (error) {
      if (error instanceof LeadershipLostError || stopSignal.aborted)
        throw new LeadershipLostError()
      this.#setStoreError({ isFull: error instanceof StorageError && error.isFull })
      throw error
    }
  }

  #setStoreError(error: { isFull: boolean } | undefined): void {
    if (this.#storeError?.isFull === error?.isFull) return
    this.#storeError = error
    this.broadcastState()
  }
}
