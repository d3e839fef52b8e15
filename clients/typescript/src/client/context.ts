/**
 * The state that all parts of a client share: the account, the connection and the listeners. Keeps
 * it consistent across tabs, and holds the connection while this tab is the leader.
 */

import { type AccountsClient, createAccountsClient } from '../accounts.js'
import type { Bot } from '../bot.js'
import { type Account, getMetadata, type Store, type WriteTransaction } from '../core/store.js'
import { ProfileFetcher } from '../profiles.js'
import { isDeviceRemovedCode, Reconnector } from '../reconnect.js'
import type { ConnectionState, LeaderElection, TabMessage } from '../tab_leader.js'
import { Presence } from './presence.js'

/** An event passed to `Roost.subscribe` listeners. */
export type RoostEvent =
  | Extract<TabMessage, { type: 'changed' | 'typing' | 'presence' | 'progress' | 'connection' }>
  | { type: 'account' }
  | { type: 'history' }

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
}

type TransactionFn = (tx: WriteTransaction, account: Account) => Promise<void>

export const NO_ACCOUNT_MESSAGE = 'this device has no account: sign in first'

export class ClientContext {
  readonly options: RoostOptions
  readonly store: Store
  readonly accounts: AccountsClient
  readonly election: LeaderElection
  readonly profiles: ProfileFetcher
  readonly presence: Presence
  readonly bots = new Set<Bot>()
  readonly #listeners = new Set<(event: RoostEvent) => void>()
  #account?: Account
  #reconnector?: Reconnector
  #connection: ConnectionState = { type: 'offline' }
  /** Aborted when the device signs in or out. */
  #accountChange = new AbortController()

  constructor(options: RoostOptions, account: Account | undefined) {
    this.options = options
    this.store = options.store
    this.#account = account
    this.election = options.leaderElection((message) => this.#handleTabMessage(message))
    this.accounts = createAccountsClient(options.nodes, () => this.#account)
    this.profiles = new ProfileFetcher({
      accounts: this.accounts,
      isOnline: () => this.#connection.type === 'online',
      write: (chats, fn) => this.update(chats, fn),
    })
    this.presence = new Presence({
      store: options.store,
      reconnector: () => this.#reconnector,
      broadcast: (message) => this.election.broadcast(message),
    })
    this.election.whileLeader((stopSignal) => this.#lead(stopSignal))
    this.election.broadcast({ type: 'opened' })
    // Another tab may have signed up since `open` read the account.
    this.#handleTabMessage({ type: 'account' })
  }

  get account(): Account | undefined {
    return this.#account
  }

  get connection(): ConnectionState {
    return this.#connection
  }

  get isRemoved(): boolean {
    return this.#connection.type === 'ended' && isDeviceRemovedCode(this.#connection.code)
  }

  subscribe(listener: (event: RoostEvent) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  reconnect(): void {
    this.#reconnector?.reconnect()
  }

  close(): void {
    this.#connection = { type: 'offline' }
    for (const bot of this.bots) bot.stop()
    this.profiles.reset()
    this.election.close()
    this.store.close()
  }

  /** Runs `fn` in a write transaction, then sends the chat's new messages. */
  async updateAndSend(chat: string, fn: TransactionFn): Promise<void> {
    if (!(await this.update([chat], fn))) throw new Error(NO_ACCOUNT_MESSAGE)
    this.broadcast({ type: 'flush', chat })
  }

  /**
   * Runs `fn` in a write transaction and notifies all tabs. Returns false without running `fn` if
   * the device is not signed in, for example because another tab signed out.
   */
  async update(chats: string[], fn: TransactionFn): Promise<boolean> {
    const isStored = await this.store.write(async (tx) => {
      const account = await getMetadata(tx, 'account')
      if (account) await fn(tx, account)
      return account !== undefined
    })
    if (isStored && chats.length > 0) this.broadcast({ type: 'changed', chats })
    return isStored
  }

  /** Delivers a message to this tab and all others. */
  broadcast(message: TabMessage): void {
    this.election.broadcast(message)
    this.#handleTabMessage(message)
  }

  setAccount(account: Account | undefined): void {
    if (isSameDevice(account, this.#account)) return
    this.#account = account
    this.#accountChange.abort()
    this.#accountChange = new AbortController()
    this.profiles.reset()
    if (!account || this.#connection.type === 'ended')
      this.#handleTabMessage({ type: 'connection', state: { type: 'offline' } })
    this.#emit({ type: 'account' })
  }

  /** Keeps the current account connected for as long as this tab is the leader. */
  async #lead(leadership: AbortSignal): Promise<void> {
    const { store, nodes, isBackground, connect = (url) => new WebSocket(url) } = this.options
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
      await this.#readAccount()
      if (!accountChanged.aborted) return
    }
  }

  async #readAccount(): Promise<void> {
    this.setAccount(await this.store.read((tx) => getMetadata(tx, 'account')))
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
        this.presence.sendTypingIfLeader(message.chat, message.isTyping)
        return
      case 'profile':
        if (this.#reconnector) this.profiles.fetchIfStale(message.user, undefined)
        return
      case 'send-presence':
        this.presence.handleSend(message.isOnline, message.to)
        return
      case 'presence':
        this.presence.record(message.user, message.device, message.isOnline)
        this.#emit(message)
        return
      case 'connection':
        this.#connection = message.state
        if (message.state.type !== 'online') this.presence.forgetAll()
        this.profiles.schedule()
        this.#emit(message)
        return
      case 'changed':
        for (const bot of this.bots) bot.schedule(message.chats)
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

/**
 * Whether two credentials identify the same device. Keys are compared too, because device numbers
 * restart at 1 when an account is deleted and recreated.
 */
export function isSameDevice(a: Account | undefined, b: Account | undefined): boolean {
  return a?.user === b?.user && a?.device === b?.device && a?.key.join() === b?.key.join()
}
