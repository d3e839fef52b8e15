/**
 * Which page holds the session: all tabs of a browser are one device, and one of them is connected.
 *
 * The holder of a Web Lock is the owner. When it closes, the next page in the queue follows. A page that people look at takes the
 * lock if the owner does not answer, for instance because the browser has stopped it. A stopped page wakes up later and goes on, so
 * each write of a session also checks the holder's number in the store.
 */

/** What the pages of one browser tell each other. */
export type Told =
  /** These chats have changed in the store. */
  | { is: 'changed'; chats: string[] }
  /** This chat may have new messages to send, or messages to mark as read. */
  | { is: 'work'; chat: string }
  /** A page has signed up, or signed out. */
  | { is: 'account' }
  /** A new page asks the owner for the state of the connection. */
  | { is: 'opened' }
  | { is: 'typing'; chat: string; by: string; isTyping: boolean }
  /** How much of a file has been uploaded or downloaded: from 0 to 1. */
  | { is: 'progress'; chat: string; order: number; done: number }
  /** A page asks the owner to tell a person about typing. */
  | { is: 'tell-typing'; chat: string; isTyping: boolean }
  /** Whether a person's device is in use, as far as this user may see it. */
  | { is: 'presence'; user: string; device: number; isOnline: boolean }
  /** A page asks the owner to tell others whether this user is there. Without `to`, all contacts that may see it. */
  | { is: 'tell-presence'; isOnline: boolean; to?: string }
  /** A contact has changed their name or picture. */
  | { is: 'profile'; user: string }
  | { is: 'connection'; state: ConnectionState }
  | { is: 'who' }
  | { is: 'me' }

export type ConnectionState =
  | { is: 'offline' }
  /** For the first time. Later, a page is offline until it is online. */
  | { is: 'connecting' }
  | { is: 'online' }
  /** The device may not log in any more. `code` is a `Code` of the protocol. */
  | { is: 'ended'; code: number }
  /** The store has no space, so no messages are taken. */
  | { is: 'full' }
  /** The store fails for another reason, so no messages are taken. */
  | { is: 'storeFailed' }

export interface Owner {
  /** Calls `work` each time that this page becomes the owner. `work` ends when `lost` is aborted. */
  own(work: (lost: AbortSignal) => Promise<void>): void
  tell(told: Told): void
  close(): void
}

/** Another page has become the owner of the session. */
export class Replaced extends Error {
  override name = 'Replaced'
}

/** How long an owner may take to answer. */
const ANSWER_WITHIN_MS = 2_000
/** How often a visible page asks the owner. The browser may stop a hidden owner at any time. */
const ASK_EVERY_MS = 3_000
/** Pause before a page requests the lock again. WebKit rejects every request at once while a page unloads. */
const REQUEUE_AFTER_MS = 250

/** A service worker gives the session to every page that asks for it, and takes it from pages that the browser has stopped. */
export function browserOwner(name: string, hear: (told: Told) => void): Owner {
  const isWorker = typeof document === 'undefined'
  const channel = new BroadcastChannel(name)
  const closed = new AbortController()
  /** Set while this page has the lock. */
  let held: AbortController | undefined
  let answered: (() => void) | undefined
  /**
   * Set while Chromium has frozen this page. It still hears the channel, but cannot finish any work. So it does not answer, and begins
   * nothing that other pages would wait for.
   */
  let postponed: Told[] | undefined
  const tell = (told: Told): void => {
    if (!closed.signal.aborted) channel.postMessage(told)
  }
  channel.onmessage = ({ data }: MessageEvent<Told>) => {
    if (postponed) return void (data.is !== 'who' && postponed.push(data))
    if (data.is === 'who' && held && !isWorker) tell({ is: 'me' })
    else if (data.is === 'me') answered?.()
    else hear(data)
  }
  const resume = (): void => {
    const heard = postponed ?? []
    postponed = undefined
    heard.forEach(hear)
  }
  const doesAnswer = (): Promise<boolean> =>
    new Promise((resolve) => {
      setTimeout(() => resolve(false), ANSWER_WITHIN_MS)
      answered = () => resolve(true)
      tell({ is: 'who' })
    })
  return {
    own(work) {
      const hold = async (options: LockOptions): Promise<void> => {
        const lost = new AbortController()
        // The request is rejected when another page steals the lock, or when this page closes.
        await navigator.locks.request(name, options, () => work((held = lost).signal)).catch(() => {})
        lost.abort()
        if (held === lost) held = undefined
      }
      const queue = async (): Promise<void> => {
        while (!closed.signal.aborted) {
          await hold({ signal: closed.signal })
          await new Promise((resolve) => setTimeout(resolve, REQUEUE_AFTER_MS))
        }
      }
      let isChecking = false
      const check = async (): Promise<void> => {
        if (isChecking || held || !(isWorker || document.visibilityState === 'visible')) return
        isChecking = true
        const isAlive = await doesAnswer()
        isChecking = false
        if (!isAlive && !held && !closed.signal.aborted) await hold({ steal: true })
      }
      void queue()
      void check()
      if (isWorker) return
      document.addEventListener('visibilitychange', () => void check(), { signal: closed.signal })
      document.addEventListener('freeze', () => (postponed = []), { signal: closed.signal })
      document.addEventListener('resume', resume, { signal: closed.signal })
      const timer = setInterval(() => void check(), ASK_EVERY_MS)
      closed.signal.addEventListener('abort', () => clearInterval(timer))
    },
    tell,
    close() {
      closed.abort()
      held?.abort()
      channel.close()
    },
  }
}

/** For a program that is the only one with its store. */
export function soleOwner(): Owner {
  const closed = new AbortController()
  return {
    own: (work) => void work(closed.signal),
    tell: () => {},
    close: () => closed.abort(),
  }
}
