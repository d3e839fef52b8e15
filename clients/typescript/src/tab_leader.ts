/**
 * Leader election among tabs. All tabs of a browser share one device, and only the leader is
 * connected.
 *
 * The leader is the holder of a Web Lock. When it closes, the next tab in the queue takes over. A
 * visible tab steals the lock if the leader does not respond, for example because the browser
 * suspended it. A suspended tab may resume later, so every write by a session also checks a fencing
 * token in the store.
 */

import type { StoreEvent } from './core/derived.js'
import type { RoostEvent } from './core/types.js'

/** A message between the tabs of one browser. */
export type TabMessage =
  | StoreEvent
  | Extract<RoostEvent, { type: 'message' | 'history' | 'typing' | 'progress' | 'connection' }>
  /** The session has stored everything that was queued when it began. */
  | { type: 'caught-up' }
  /** Asks the leader to check its connection. */
  | { type: 'reconnect' }
  /** This chat may have messages or a read mark to send. Without one, there may be fetches. */
  | { type: 'flush'; chat?: string }
  /** A tab signed in or out, or the account's details have changed. */
  | { type: 'account' }
  /** A new tab requests the connection state from the leader. */
  | { type: 'opened' }
  /** Asks the leader to send a typing notification. */
  | { type: 'send-typing'; chat: string; isTyping: boolean }
  /** Presence of one of a user's devices, as far as this user is allowed to see it. */
  | { type: 'presence'; user: string; device: number; isOnline: boolean }
  /**
   * Asks the leader to send this user's presence. Without `to`, it goes to all subscribed contacts.
   */
  | { type: 'send-presence'; isOnline: boolean; to?: string }
  /** A contact changed their name or avatar. */
  | { type: 'profile'; user: string }
  | { type: 'ping' }
  | { type: 'pong' }

/** Decides which tab holds the connection, and passes messages between tabs. */
export interface LeaderElection {
  /**
   * Calls `fn` each time this tab becomes the leader. `fn` must return once `leadership` is
   * aborted.
   */
  whileLeader(fn: (leadership: AbortSignal) => Promise<void>): void
  broadcast(message: TabMessage): void
  close(): void
}

/** Thrown when another tab has become the leader. */
export class LeadershipLostError extends Error {
  override name = 'LeadershipLostError'
}

/** Time that the leader has to respond to a ping. */
const PING_TIMEOUT_MS = 2_000
/**
 * Interval at which a visible tab pings the leader. The browser may suspend a hidden leader at any
 * time.
 */
const PING_INTERVAL_MS = 3_000
/**
 * Delay before a tab requests the lock again. WebKit rejects every request immediately while a page
 * unloads.
 */
const REQUEUE_DELAY_MS = 250

/**
 * Creates the election for a tab or service worker. A service worker yields to any tab, and takes
 * over only from a suspended tab.
 */
export function tabLeaderElection(
  name: string,
  onMessage: (message: TabMessage) => void,
): LeaderElection {
  const isWorker = typeof document === 'undefined'
  const channel = new BroadcastChannel(name)
  const shutdown = new AbortController()
  /** Set while this tab holds the lock. */
  let heldLock: AbortController | undefined
  let onPong: (() => void) | undefined
  /**
   * Set while Chromium has frozen this tab. A frozen tab still receives channel messages but cannot
   * finish any work, so it ignores pings and defers other messages rather than start work that
   * would block other tabs.
   */
  let deferredMessages: TabMessage[] | undefined
  const broadcast = (message: TabMessage): void => {
    if (!shutdown.signal.aborted) channel.postMessage(message)
  }
  channel.onmessage = ({ data }: MessageEvent<TabMessage>) => {
    if (deferredMessages) return void (data.type !== 'ping' && deferredMessages.push(data))
    if (data.type === 'ping' && heldLock && !isWorker) broadcast({ type: 'pong' })
    else if (data.type === 'pong') onPong?.()
    else onMessage(data)
  }
  const resume = (): void => {
    const messages = deferredMessages ?? []
    deferredMessages = undefined
    messages.forEach(onMessage)
  }
  const pingLeader = (): Promise<boolean> =>
    new Promise((resolve) => {
      setTimeout(() => resolve(false), PING_TIMEOUT_MS)
      onPong = () => resolve(true)
      broadcast({ type: 'ping' })
    })
  return {
    whileLeader(fn) {
      const holdLock = async (options: LockOptions): Promise<void> => {
        const leadership = new AbortController()
        // The request rejects when another tab steals the lock or this tab closes.
        await navigator.locks
          .request(name, options, () => {
            heldLock = leadership
            return fn(leadership.signal)
          })
          .catch(() => {})
        leadership.abort()
        if (heldLock === leadership) heldLock = undefined
      }
      const campaign = async (): Promise<void> => {
        while (!shutdown.signal.aborted) {
          await holdLock({ signal: shutdown.signal })
          await new Promise((resolve) => setTimeout(resolve, REQUEUE_DELAY_MS))
        }
      }
      let isChecking = false
      const checkLeader = async (): Promise<void> => {
        if (isChecking || heldLock || !(isWorker || document.visibilityState === 'visible')) return
        isChecking = true
        const isAlive = await pingLeader()
        isChecking = false
        if (!isAlive && !heldLock && !shutdown.signal.aborted) await holdLock({ steal: true })
      }
      void campaign()
      void checkLeader()
      if (isWorker) return
      document.addEventListener('visibilitychange', () => void checkLeader(), {
        signal: shutdown.signal,
      })
      document.addEventListener('freeze', () => (deferredMessages = []), {
        signal: shutdown.signal,
      })
      document.addEventListener('resume', resume, { signal: shutdown.signal })
      const timer = setInterval(() => void checkLeader(), PING_INTERVAL_MS)
      shutdown.signal.addEventListener('abort', () => clearInterval(timer))
    },
    broadcast,
    close() {
      shutdown.abort()
      heldLock?.abort()
      channel.close()
    },
  }
}

/** Creates a trivial election for a process that has exclusive access to its store. */
export function singleProcessElection(): LeaderElection {
  const shutdown = new AbortController()
  return {
    whileLeader: (fn) => void fn(shutdown.signal),
    broadcast: () => {},
    close: () => shutdown.abort(),
  }
}
