/**
 * The state that all parts of a client share: the account, the connection and the listeners. Keeps
 * it consistent across tabs, and holds the connection while this tab is the leader.
 */

import type { AccountSyncContext } from '../account_sync.js'
import { type AccountsClient, createAccountsClient, isDeviceRemovedCode } from '../accounts.js'
import { withDerivedFields } from '../core/derived.js'
import { DeviceRemovedError, NotSignedInError, ServerError } from '../core/errors.js'
import { queueFetch } from '../core/fetches.js'
import { isGroup } from '../core/ids.js'
import { migrate } from '../core/migrations.js'
import {
  type Credentials,
  type Fetch,
  getMetadata,
  type Metadata,
  type ReadTransaction,
  type Store,
  type WriteTransaction,
} from '../core/store.js'
import type { Account, ConnectionState, RoostEvent } from '../core/types.js'
import type { Encryptor } from '../encryption/index.js'
import { Code } from '../gen/roost/v1/messaging_pb.js'
import { Reconnector } from '../reconnect.js'
import { StepRunner } from '../step_runner.js'
import type { LeaderElection, TabMessage } from '../tab_leader.js'
import { Presence } from './presence.js'
import { completeSignOut } from './sign_in.js'
import { Views } from './views.js'

/** Maximum number of unconfirmed sign-outs that a store keeps. */
const SIGN_OUTS_MAX = 8
const SIGNED_OUT: ConnectionState = { type: 'signedOut' }

/** Access to the store and the server on behalf of one sign-in. */
export interface Login extends AccountSyncContext {
  account: Credentials
}

/** Options for `Roost.open`. */
export interface RoostOptions {
  /** Base URLs of the cluster's nodes. */
  nodes: string[]
  /** The local store. The client closes it in `Roost.close`. */
  store: Store
  /** Elects the tab that holds the connection. `onMessage` receives messages from other tabs. */
  leaderElection: (onMessage: (message: TabMessage) => void) => LeaderElection
  /** Opens a WebSocket. Defaults to the global `WebSocket`. */
  connect?: (url: string) => WebSocket
  /** Set this in a service worker, so that its session never displaces a tab's session. */
  isBackground?: boolean
  /**
   * Whether an account that this device registers is encrypted end to end. It defaults to true for
   * `signUp`, unless the server keeps history, and to false for `signInWithToken`.
   */
  encryption?: boolean
  /**
   * Returns the content of the package's `encryption.wasm`, when it is first needed. The package's
   * `open` reads it from next to the SDK's code.
   */
  loadEncryption?: () => Promise<BufferSource>
}

export class ClientContext {
  readonly options: RoostOptions
  /** The store, which maintains its derived fields and reports its changes to all tabs. */
  readonly store: Store
  readonly accounts: AccountsClient
  readonly election: LeaderElection
  readonly presence: Presence
  /** Completes the sign-outs that the server has not confirmed. */
  readonly signOuts: StepRunner
  /** Called when the device's call or `isCaughtUp` has changed. */
  readonly callListeners = new Set<() => void>()
  /** Whether the current session has stored everything that was queued when it began. */
  isCaughtUp = false
  readonly #closed = new AbortController()
  readonly #listeners = new Set<(event: RoostEvent) => void>()
  #credentials?: Credentials
  #account?: Account
  #reconnector?: Reconnector
  #encryptor?: Promise<Encryptor>
  #connection: ConnectionState = { type: 'connecting' }
  /** Aborted when the device signs in or out. */
  #accountChange = new AbortController()

  private constructor(options: RoostOptions) {
    this.options = options
    this.store = withDerivedFields(options.store, (event) => this.broadcast(event))
    this.election = options.leaderElection((message) => this.#handleTabMessage(message))
    this.accounts = createAccountsClient(options.nodes, () => this.#credentials, this.closed)
    this.signOuts = new StepRunner('signing out', () => completeSignOut(this), this.closed)
    this.presence = new Presence({
      store: this.store,
      reconnector: () => this.#reconnector,
      broadcast: (message) => this.election.broadcast(message),
    })
  }

  static async open(options: RoostOptions): Promise<ClientContext> {
    const nodes = options.nodes.map((node) => node.replace(/\/$/, ''))
    const context = new ClientContext({ ...options, nodes })
    try {
      await migrate(context.store)
      await context.readAccount()
    } catch (error) {
      context.close()
      throw error
    }
    context.election.whileLeader((stopSignal) => context.#lead(stopSignal))
    context.election.broadcast({ type: 'opened' })
    context.signOuts.schedule()
    return context
  }

  /** Aborted when the client is closed. */
  get closed(): AbortSignal {
    return this.#closed.signal
  }

  get credentials(): Credentials | undefined {
    return this.#credentials
  }

  get account(): Account | undefined {
    return this.#account
  }

  get connection(): ConnectionState {
    return this.#credentials ? this.#connection : SIGNED_OUT
  }

  /** Loads the code for encryption, once. After a failure, the next call tries again. */
  encryptor(): Promise<Encryptor> {
    const load = async (): Promise<Encryptor> => {
      const bytes = this.options.loadEncryption?.() ?? Promise.reject('no `loadEncryption` option')
      const [code, wasm] = await Promise.all([import('../encryption/index.js'), bytes])
      return code.load(wasm)
    }
    this.#encryptor ??= load().catch((cause) => {
      this.#encryptor = undefined
      throw new ServerError(Code.UNAVAILABLE, `cannot load encryption.wasm: ${cause}`, 0, true)
    })
    return this.#encryptor
  }

  subscribe(listener: (event: RoostEvent) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  /** Waits for an event. `arrival` is false after the timeout, `cancel` or `close`. */
  nextEvent(timeoutMs: number): { arrival: Promise<boolean>; cancel: () => void } {
    let cancel = (): void => {}
    const arrival = new Promise<boolean>((resolve) => {
      const end = (hasArrived: boolean): void => {
        clearTimeout(timer)
        unsubscribe()
        this.closed.removeEventListener('abort', cancel)
        resolve(hasArrived)
      }
      cancel = () => end(false)
      // A longer delay would fire at once.
      const timer = setTimeout(cancel, Math.min(Math.max(timeoutMs, 0), 2 ** 31 - 1))
      const unsubscribe = this.subscribe(() => end(true))
      this.closed.addEventListener('abort', cancel)
    })
    return { arrival, cancel }
  }

  reconnect(): void {
    this.#reconnector?.reconnect()
    this.signOuts.schedule(true)
  }

  close(): void {
    if (this.closed.aborted) return
    this.#connection = { type: 'offline' }
    this.#closed.abort()
    this.election.close()
    this.store.close()
  }

  /** Reads from the store, and queues a fetch of whatever turns out to be missing or outdated. */
  async view<Result>(fn: (views: Views) => Promise<Result>): Promise<Result> {
    const [result, wanted] = await this.store.read(async (tx) => {
      const views = new Views(tx, Date.now())
      return [await fn(views), views.wanted] as const
    })
    if (wanted.length > 0) this.#queueFetches(wanted, false)
    return result
  }

  refreshProfile(id: string): void {
    this.#queueFetches([{ kind: isGroup(id) ? 'group' : 'profile', id }], true)
  }

  /**
   * Runs `fn` in a write transaction, and then has the leader tab send what it has queued for
   * `chat`, and make the queued fetches.
   */
  async update<Result>(
    chat: string | undefined,
    fn: (tx: WriteTransaction, account: Credentials) => Promise<Result>,
  ): Promise<Result> {
    const result = await this.store.write(async (tx) => {
      const account = await getMetadata(tx, 'account')
      if (!account) throw new NotSignedInError()
      return fn(tx, account)
    })
    this.broadcast({ type: 'flush', chat })
    return result
  }

  /** Makes requests on behalf of the signed-in device. `login` stays bound to that device. */
  async request<Result>(fn: (login: Login) => Promise<Result>): Promise<Result> {
    const login = this.login()
    try {
      return await fn(login)
    } catch (error) {
      if (!(error instanceof ServerError && isDeviceRemovedCode(error.code))) throw error
      if (error.code === Code.DEVICE_WIPED) await this.wipe(login.account)
      throw new DeviceRemovedError()
    } finally {
      this.broadcast({ type: 'flush' })
    }
  }

  /** Returns access to the store and the server that ends when the device signs out. */
  login(): Login {
    const account = this.#credentials
    if (!account) throw new NotSignedInError()
    const check = async (tx: ReadTransaction): Promise<void> => {
      if (!isSameDevice(account, await getMetadata(tx, 'account'))) throw new NotSignedInError()
    }
    return {
      account,
      accounts: this.accounts,
      loadKeyring: account.isEncrypted
        ? async () => (await this.encryptor()).createKeyring()
        : undefined,
      store: {
        read: (fn) => this.store.read((tx) => check(tx).then(() => fn(tx))),
        write: (fn) => this.store.write((tx) => check(tx).then(() => fn(tx))),
      },
    }
  }

  /**
   * Deletes all local data, unless another device has signed in since `account`. Only the
   * unconfirmed sign-outs remain, and `signOut` joins them.
   */
  async wipe(account: Credentials | undefined, signOut?: Metadata['signOuts'][0]): Promise<void> {
    const [stored, earlier = []] = await this.store.read((tx) =>
      Promise.all([getMetadata(tx, 'account'), getMetadata(tx, 'signOuts')]),
    )
    const value = [...earlier, ...(signOut ? [signOut] : [])].slice(-SIGN_OUTS_MAX)
    if (!stored || isSameDevice(stored, account))
      await this.store.clear(value.length > 0 ? [{ name: 'signOuts', value }] : [])
    await this.readAccount()
    this.election.broadcast({ type: 'account' })
    this.signOuts.schedule()
  }

  /** Delivers a message to this tab and all others. */
  broadcast(message: TabMessage): void {
    this.election.broadcast(message)
    this.#handleTabMessage(message)
  }

  /** Picks up a sign-in, a sign-out, or a change to the account's details. */
  async readAccount(): Promise<void> {
    const [credentials, isRemoved, serverHistoryMs = 0, canReport = false] = await this.store.read(
      (tx) =>
        Promise.all([
          getMetadata(tx, 'account'),
          getMetadata(tx, 'isRemoved'),
          getMetadata(tx, 'serverHistoryMs'),
          getMetadata(tx, 'acceptsReports'),
        ]),
    )
    const isNewDevice = !isSameDevice(credentials, this.#credentials)
    if (isNewDevice) {
      this.#credentials = credentials
      this.#accountChange.abort()
      this.#accountChange = new AbortController()
    }
    // Another tab may already have reported the new device's session.
    const isReset = isNewDevice && (!credentials || this.#connection.type !== 'online')
    if (isReset) this.#connection = { type: 'connecting' }
    const { user = '', device = 0, deviceName = '' } = credentials ?? {}
    const details = {
      isRemoved: isRemoved === true || this.#isRejected(),
      serverHistoryMs,
      canReport,
      isEncrypted: credentials?.isEncrypted ?? false,
    }
    this.#setAccount(credentials && { user, device, deviceName, ...details }, isNewDevice)
    if (isNewDevice) this.#setConnection(this.#connection)
  }

  /** Calls the listeners. Their exceptions must not be mistaken for failures of the store. */
  emit(event: RoostEvent): void {
    for (const listener of this.#listeners) {
      try {
        listener(event)
      } catch (error) {
        console.error('Roost: an event listener threw', error)
      }
    }
  }

  #queueFetches(fetches: Pick<Fetch, 'kind' | 'id'>[], isOutdated: boolean): void {
    if (!this.#credentials) return
    this.update(undefined, async (tx) => {
      for (const { kind, id } of fetches)
        await queueFetch(tx, kind, id, { isUrgent: true, isOutdated })
    }).catch(() => {
      // The next read queues them again.
    })
  }

  #setAccount(account: Account | undefined, isNewDevice = false): void {
    if (!isNewDevice && JSON.stringify(account) === JSON.stringify(this.#account)) return
    this.#account = account
    this.emit({ type: 'reload' })
  }

  #setConnection(state: ConnectionState): void {
    this.#connection = state
    this.isCaughtUp &&= state.type === 'online'
    if (this.#account && this.#isRejected()) this.#setAccount({ ...this.#account, isRemoved: true })
    if (state.type !== 'online')
      for (const user of this.presence.forgetAll())
        this.emit({ type: 'presence', user, isOnline: false })
    this.emit({ type: 'connection', state: this.connection })
  }

  /** Whether the server has reported this device as removed. */
  #isRejected(): boolean {
    return this.#connection.type === 'ended' && isDeviceRemovedCode(this.#connection.code)
  }

  /** Keeps the current account connected for as long as this tab is the leader. */
  async #lead(leadership: AbortSignal): Promise<void> {
    const { store } = this
    const { nodes, isBackground, connect = (url) => new WebSocket(url) } = this.options
    while (!leadership.aborted) {
      const account = this.#credentials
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
          encryptor: () => this.encryptor(),
          wipe: () => this.wipe(account),
          broadcast: (message) => this.broadcast(message),
        })
      this.#reconnector = reconnector
      reconnector?.sendPresence(this.presence.isPresent)
      // If the server permanently rejects the device, this tab keeps the lock, so that other tabs
      // do not hit the same error.
      if (!reconnector || (await reconnector.run())) await stopped
      if (this.#reconnector === reconnector) this.#reconnector = undefined
      if (stopSignal.aborted) continue
      // Either the stored account changed or another tab became the leader. If it was the leader
      // that changed, return so that this tab queues for the lock again.
      teardown.abort()
      await this.readAccount()
      if (!accountChanged.aborted) return
    }
  }

  #handleTabMessage(message: TabMessage): void {
    switch (message.type) {
      case 'opened':
        this.#reconnector?.broadcastState()
        return
      case 'account':
        return void this.readAccount().catch(
          (error) =>
            this.closed.aborted || console.error('Roost: failed to read the account', error),
        )
      case 'flush':
        this.#reconnector?.flushChat(message.chat)
        return
      case 'reconnect':
        this.reconnect()
        return
      case 'call':
      case 'caught-up':
        if (message.type === 'caught-up') this.isCaughtUp = true
        else if (message.chat) this.#reconnector?.flushChat(message.chat)
        for (const listener of this.callListeners) listener()
        return
      case 'history':
        this.#reconnector?.scheduleHistory()
        this.emit(message)
        return
      case 'send-typing':
        this.presence.sendTypingIfLeader(message.chat, message.isTyping)
        return
      case 'profile':
        if (this.#reconnector) this.refreshProfile(message.user)
        return
      case 'send-presence':
        this.presence.handleSend(message.isOnline, message.to)
        return
      case 'presence':
        this.presence.record(message.user, message.device, message.isOnline)
        this.emit({
          type: 'presence',
          user: message.user,
          isOnline: this.presence.isOnline(message.user),
        })
        return
      case 'connection':
        this.#setConnection(message.state)
        return
      case 'changed':
      case 'message':
      case 'failed':
      case 'typing':
      case 'progress':
        this.emit(message)
        return
      case 'ping':
      case 'pong':
        return
    }
  }
}

/**
 * Whether two credentials identify the same device. Keys are compared too, because device numbers
 * restart at 1 when an account is deleted and recreated.
 */
export function isSameDevice(a: Credentials | undefined, b: Credentials | undefined): boolean {
  return a?.user === b?.user && a?.device === b?.device && a?.key.join() === b?.key.join()
}
