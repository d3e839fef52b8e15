/**
 * Runs a bot's message handler. A reply is stored in the same transaction that marks the message as
 * handled, so each message gets exactly one reply.
 *
 * Chats are handled concurrently; messages within a chat are handled in order.
 */

import { type Draft, enqueueMessage } from './core/outbox.js'
import type { Account, Message, ReadTransaction, Store, WriteTransaction } from './core/store.js'

/** Return value of a message handler: a draft, a text, or nothing for no reply. */
// biome-ignore lint/suspicious/noConfusingVoidType: allows handlers without a return statement
export type BotReply = Draft | string | undefined | void

const PAGE_SIZE = 20
/** Maximum number of chats handled concurrently. */
const CONCURRENT_CHATS_MAX = 64
/**
 * Maximum number of chats handled concurrently for one sender. Without it, a sender could occupy
 * the whole bot by creating many groups.
 */
const SENDER_CHATS_MAX = 4
/** Timeout for one handler call. On timeout, the message is skipped without a reply. */
const HANDLER_TIMEOUT_MS = 5 * 60_000
/**
 * Id prefix of bot replies, as used by webhooks. Such messages are never replied to, which prevents
 * loops between bots.
 */
const REPLY_ID_PREFIX = 'reply.'

export interface BotOptions {
  store: Store
  /** Runs `fn` in a write transaction, then sends the chat's new messages. */
  write: (
    chat: string,
    handler: (tx: WriteTransaction, account: Account) => Promise<void>,
  ) => Promise<void>
  handler: (message: Message) => BotReply | Promise<BotReply>
}

export class Bot {
  /** Chats that may have unhandled messages, in scheduling order. */
  readonly #pending = new Set<string>()
  readonly #active = new Set<string>()
  /** Author of the message being handled, by chat. */
  readonly #senders = new Map<string, string>()
  /** Chats deferred because their sender is at the concurrency limit, by sender. */
  readonly #deferred = new Map<string, Set<string>>()
  readonly #timers = new Set<ReturnType<typeof setTimeout>>()
  #isStopped = false

  constructor(private readonly options: BotOptions) {}

  /**
   * Schedules chats that may have new messages. Storing a reply emits a change, which schedules the
   * chat again.
   */
  schedule(chats: string[]): void {
    for (const chat of chats) this.#pending.add(chat)
    for (const chat of this.#pending) {
      if (this.#isStopped || this.#active.size >= CONCURRENT_CHATS_MAX) return
      if (!this.#active.has(chat)) void this.#run(chat)
    }
  }

  stop(): void {
    this.#isStopped = true
    this.#timers.forEach(clearTimeout)
  }

  async #run(chat: string): Promise<void> {
    this.#pending.delete(chat)
    this.#active.add(chat)
    await this.#handleNext(chat).catch((error) =>
      console.error('Roost: failed to store a reply; retrying when the chat next changes', error),
    )
    const sender = this.#senders.get(chat) ?? ''
    const deferred = [...(this.#deferred.get(sender) ?? [])]
    this.#deferred.delete(sender)
    this.#senders.delete(chat)
    this.#active.delete(chat)
    this.schedule(deferred)
  }

  async #handleNext(chat: string): Promise<void> {
    const next = await this.options.store.read((tx) => nextUnhandled(tx, chat))
    if (!next) return
    if (
      [...this.#senders.values()].filter((sender) => sender === next.author).length >=
      SENDER_CHATS_MAX
    ) {
      this.#deferred.set(
        next.author,
        (this.#deferred.get(next.author) ?? new Set<string>()).add(chat),
      )
      return
    }
    this.#senders.set(chat, next.author)
    const reply = next.id.startsWith(REPLY_ID_PREFIX) ? undefined : await this.#invokeHandler(next)
    await this.options.write(chat, async (tx, account) => {
      // Another tab may have replied in the meantime.
      if (((await tx.get('chats', chat))?.handledUpTo ?? 0) >= next.sortKey) return
      if (reply)
        await enqueueMessage(
          tx,
          account,
          chat,
          reply,
          REPLY_ID_PREFIX + crypto.randomUUID(),
          Date.now(),
        )
      const row = await tx.get('chats', chat)
      if (row) tx.put('chats', { ...row, handledUpTo: next.sortKey, unread: 0 })
    })
  }

  /**
   * If the handler throws or hangs, the message is skipped. Otherwise any sender could block the
   * bot forever.
   */
  async #invokeHandler(message: Message): Promise<Draft | undefined> {
    let onTimeout: (error: Error) => void
    const timeout = new Promise<never>((_, reject) => (onTimeout = reject))
    const timer = setTimeout(
      () => onTimeout(new Error('the message handler timed out after 5 minutes')),
      HANDLER_TIMEOUT_MS,
    )
    this.#timers.add(timer)
    try {
      const reply = await Promise.race([this.options.handler(message), timeout])
      return reply ? (typeof reply === 'string' ? { type: 'text', text: reply } : reply) : undefined
    } catch (error) {
      console.error('Roost: the message handler failed; skipping the message', error)
      return undefined
    } finally {
      clearTimeout(timer)
      this.#timers.delete(timer)
    }
  }
}

async function nextUnhandled(tx: ReadTransaction, chat: string): Promise<Message | undefined> {
  for (let after = (await tx.get('chats', chat))?.handledUpTo ?? 0; ; ) {
    const page = await tx.scan('messages', {
      first: [chat, after + 1],
      last: [chat, Infinity],
      limit: PAGE_SIZE,
    })
    const found = page.find(({ isOwn, content }) => !isOwn && 'text' in content)
    const last = page.at(-1)
    if (found || !last) return found
    after = last.sortKey
  }
}
