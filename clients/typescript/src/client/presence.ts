/** Best-effort presence and typing notifications. Only the leader tab can send them. */

import type { Store } from '../core/store.js'
import type { Reconnector } from '../reconnect.js'
import type { TabMessage } from '../tab_leader.js'

export interface PresenceOptions {
  store: Store
  /** Returns the connection, if this tab holds it. */
  reconnector: () => Reconnector | undefined
  /** Delivers a message to all other tabs. */
  broadcast: (message: TabMessage) => void
}

export class Presence {
  /** The device numbers of each user's online devices, keyed by user id. */
  readonly #onlineDevices = new Map<string, Set<number>>()
  #isPresent = false

  constructor(private readonly options: PresenceOptions) {}

  /** Whether the user is active in this tab. */
  get isPresent(): boolean {
    return this.#isPresent
  }

  set(isPresent: boolean): void {
    this.#isPresent = isPresent
    this.send(isPresent)
  }

  /** Sends this user's presence to `user`, which also requests theirs. */
  request(user: string): void {
    this.send(this.#isPresent, user)
  }

  /** Sends a presence to one user or, without `to`, to all subscribed contacts. */
  send(isOnline: boolean, to?: string): void {
    this.#sendIfLeader(isOnline, to)
    this.options.broadcast({ type: 'send-presence', isOnline, to })
  }

  /** Handles a call of `send` in another tab. */
  handleSend(isOnline: boolean, to?: string): void {
    this.#sendIfLeader(isOnline, to)
    // Another tab went inactive, but this one is still active.
    if (!to && !isOnline && this.#isPresent) this.send(true)
  }

  sendTypingIfLeader(chat: string, isTyping: boolean): void {
    this.#sendEphemeral(chat, (reconnector, isBlocked) => {
      if (!isBlocked) reconnector.sendTyping(chat, isTyping)
    })
  }

  isOnline(user: string): boolean {
    return (this.#onlineDevices.get(user)?.size ?? 0) > 0
  }

  /** Records the presence of another user's device. */
  record(user: string, device: number, isOnline: boolean): void {
    const devices = this.#onlineDevices.get(user) ?? new Set()
    this.#onlineDevices.set(user, devices)
    if (isOnline) devices.add(device)
    else devices.delete(device)
  }

  forget(user: string): void {
    this.#onlineDevices.delete(user)
  }

  /** Returns the users who were online. */
  forgetAll(): string[] {
    const users = [...this.#onlineDevices.keys()].filter((user) => this.isOnline(user))
    this.#onlineDevices.clear()
    return users
  }

  #sendIfLeader(isOnline: boolean, to?: string): void {
    this.#sendEphemeral(to, (reconnector, isBlocked) => {
      if (!isBlocked || !isOnline) reconnector.sendPresence(isOnline, to)
    })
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
    const reconnector = this.options.reconnector()
    if (!reconnector) return
    if (!to) {
      send(reconnector, false)
      return
    }
    this.options.store
      .read((tx) => tx.get('profiles', to))
      .then((profile) => send(reconnector, Boolean(profile?.isBlocked)), console.warn)
  }
}
