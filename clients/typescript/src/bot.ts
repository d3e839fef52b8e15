/**
 * The entry point for bots, `roost-sdk-js/bot`. A reply is stored in the same transaction that
 * marks the message as handled, so each message gets exactly one reply.
 *
 * Chats are handled concurrently; messages within a chat are handled in order.
 */

import type { ClientContext } from './client/context.js'
import { loadDraft } from './client/messages.js'
import { Views } from './client/views.js'
import type { Roost } from './client.js'
import { DeviceRemovedError, StorageError } from './core/errors.js'
import { getOrCreateChat } from './core/messages.js'
import { enqueueMessage, type LoadedDraft } from './core/outbox.js'
import type { ReadTransaction } from './core/store.js'
import type { Draft, Message } from './core/types.js'
import { markRead } from './core/unread.js'

/**
 * Return value of a message handler: a draft or string to send as the reply, or nothing to skip
 * replying.
 */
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
 * Id prefix of bot replies; webhook replies use the same one. Bots never reply to such messages,
 * which prevents loops between bots.
 */
const REPLY_ID_PREFIX = 'reply.'

/** Returns the reply to a message. */
export type BotHandler = (message: Message) => BotReply | Promise<BotReply>

/**
 * Calls `handler` for each incoming message that has text, marks the chat as read, and sends the
 * handler's result as the reply. It starts with the stored messages that no bot has handled. After
 * a crash, the handler may run again for a message, but only one reply is sent.
 *
 * A message is skipped if the handler returns nothing or an invalid reply, throws, or takes longer
 * than 5 minutes. Up to 64 chats are handled concurrently, each in order. Replies from other bots
 * are not passed to the handler.
 *
 * @returns A function that stops the bot. Closing the client does too.
 * @example startBot(roost, ({ text }) => `You said: ${text}`)
 */
export function startBot({ context }: Roost, handler: BotHandler): () => void {
  const bot = new Bot(context, handler)
  const unsubscribe = context.subscribe(
    (event) => event.type === 'changed' && bot.schedule(event.chats),
  )
  const stop = (): void => {
    unsubscribe()
    bot.stop()
  }
  context.closed.addEventListener('abort', stop)
  void context.store
    .read((tx) => tx.scan('chats'))
    .then((chats) => bot.schedule(chats.map(({ id }) => id)))
  return stop
}

class Bot {
  /** Chats that may have unhandled messages, in scheduling order. */
  readonly #pendingChats = new Set<string>()
  readonly #activeChats = new Set<string>()
  /** Author of the message being handled, by chat. */
  readonly #senders = new Map<string, string>()
  /** Chats deferred because their sender is at the concurrency limit, by sender. */
  readonly #deferredChats = new Map<string, Set<string>>()
  readonly #timers = new Set<ReturnType<typeof setTimeout>>()
  #isStopped = false

  constructor(
    private readonly context: ClientContext,
    private readonly handler: BotHandler,
  ) {}

  /**
   * Schedules chats that may have new messages. Storing a reply emits a change, which schedules the
   * chat again.
   */
  schedule(chats: string[]): void {
    for (const chat of chats) this.#pendingChats.add(chat)
    for (const chat of this.#pendingChats) {
      if (this.#isStopped || this.#activeChats.size >= CONCURRENT_CHATS_MAX) return
      if (!this.#activeChats.has(chat)) void this.#run(chat)
    }
  }

  stop(): void {
    this.#isStopped = true
    this.#timers.forEach(clearTimeout)
  }

  async #run(chat: string): Promise<void> {
    this.#pendingChats.delete(chat)
    this.#activeChats.add(chat)
    await this.#handleNext(chat).catch((error) =>
      console.error('Roost: failed to store a reply; retrying when the chat next changes', error),
    )
    const sender = this.#senders.get(chat) ?? ''
    const deferredChats = [...(this.#deferredChats.get(sender) ?? [])]
    this.#deferredChats.delete(sender)
    this.#senders.delete(chat)
    this.#activeChats.delete(chat)
    this.schedule(deferredChats)
  }

  async #handleNext(chat: string): Promise<void> {
    const message = await this.context.store.read((tx) => nextUnhandled(tx, chat))
    if (!message) return
    if (
      [...this.#senders.values()].filter((sender) => sender === message.author).length >=
      SENDER_CHATS_MAX
    ) {
      this.#deferredChats.set(
        message.author,
        (this.#deferredChats.get(message.author) ?? new Set<string>()).add(chat),
      )
      return
    }
    this.#senders.set(chat, message.author)
    const reply = message.id.startsWith(REPLY_ID_PREFIX)
      ? undefined
      : await this.#invokeHandler(message)
    await this.#complete(message, reply).catch((error) => {
      if (!reply || error instanceof StorageError || error instanceof DeviceRemovedError)
        throw error
      console.error('Roost: the reply is invalid; skipping the message', error)
      return this.#complete(message, undefined)
    })
  }

  /** Marks a message as handled, and stores its reply. */
  #complete({ chat: id, localId }: Message, reply: LoadedDraft | undefined): Promise<void> {
    return this.context.update(id, async (tx, account) => {
      // Another tab may have replied in the meantime.
      if (((await tx.get('chats', id))?.handledUpTo ?? 0) >= localId) return
      if (reply)
        await enqueueMessage(
          tx,
          account,
          id,
          reply,
          REPLY_ID_PREFIX + crypto.randomUUID(),
          Date.now(),
        )
      const chat = await getOrCreateChat(tx, id)
      await markRead(tx, chat)
      tx.put('chats', { ...chat, handledUpTo: localId })
    })
  }

  /**
   * Calls the handler. If it throws or hangs, the message is skipped, so that a sender cannot block
   * the bot forever.
   */
  async #invokeHandler(message: Message): Promise<LoadedDraft | undefined> {
    let onTimeout: (error: Error) => void
    const timeout = new Promise<never>((_, reject) => (onTimeout = reject))
    const timer = setTimeout(
      () => onTimeout(new Error('the message handler timed out after 5 minutes')),
      HANDLER_TIMEOUT_MS,
    )
    this.#timers.add(timer)
    try {
      const reply = await Promise.race([this.handler(message), timeout])
      return reply ? await loadDraft(reply) : undefined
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
  for (let afterLocalId = (await tx.get('chats', chat))?.handledUpTo ?? 0; ;) {
    const page = await tx.scan('messages', {
      first: [chat, afterLocalId + 1],
      last: [chat, Infinity],
      limit: PAGE_SIZE,
    })
    const message = page.find(
      ({ isOwn, isImported, content }) => !isOwn && !isImported && 'text' in content,
    )
    const last = page.at(-1)
    if (message || !last) return message && new Views(tx).toMessage(message)
    afterLocalId = last.localId
  }
}
