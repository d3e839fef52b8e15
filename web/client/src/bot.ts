/**
 * A program that answers messages. The answer is stored together with the note that it was given, so each message gets one.
 *
 * Chats are served concurrently, and the messages of one chat in order.
 */

import { type Draft, write } from './core/outbox.js'
import type { Account, Message, Reader, Store, Writer } from './core/store.js'

/** What a program answers. */
export type Answer = Draft | string | undefined | void

const PAGE_MESSAGES = 20
/** Maximum number of chats for which the program works at a time. */
const CHATS_MAX = 64
/** Those with a message of one sender, who can have any number of groups. */
const SENDER_CHATS_MAX = 4
/** Time limit for one answer. After it, the message gets none, and its chat continues. */
const ANSWER_WITHIN_MS = 5 * 60_000
/** Prefix of the ids of answers, as for webhooks. Such a message gets no answer, so programs cannot answer each other forever. */
const REPLY = 'reply.'

export interface BotOptions {
  store: Store
  /** Changes the store, and sends what is new in this chat. */
  write: (chat: string, work: (rows: Writer, account: Account) => Promise<void>) => Promise<void>
  work: (message: Message) => Answer | Promise<Answer>
}

export class Bot {
  /** Chats that may have unanswered messages, in the order of their turns. */
  readonly #waiting = new Set<string>()
  readonly #busy = new Set<string>()
  /** The author of the message in progress, by chat. */
  readonly #senders = new Map<string, string>()
  /** Chats whose next message waits for other chats of its sender, by sender. */
  readonly #deferred = new Map<string, Set<string>>()
  readonly #timers = new Set<ReturnType<typeof setTimeout>>()
  #isOver = false

  constructor(private readonly options: BotOptions) {}

  /** These chats may have new messages. An answer is a change, which adds its chat again. */
  check(chats: string[]): void {
    for (const chat of chats) this.#waiting.add(chat)
    for (const chat of this.#waiting) {
      if (this.#isOver || this.#busy.size >= CHATS_MAX) return
      if (!this.#busy.has(chat)) void this.#run(chat)
    }
  }

  end(): void {
    this.#isOver = true
    this.#timers.forEach(clearTimeout)
  }

  async #run(chat: string): Promise<void> {
    this.#waiting.delete(chat)
    this.#busy.add(chat)
    await this.#answerNext(chat).catch((error) => console.error('Roost tries an answer again at the next change of its chat', error))
    const sender = this.#senders.get(chat) ?? ''
    const deferred = [...(this.#deferred.get(sender) ?? [])]
    this.#deferred.delete(sender)
    this.#senders.delete(chat)
    this.#busy.delete(chat)
    this.check(deferred)
  }

  async #answerNext(chat: string): Promise<void> {
    const next = await this.options.store.read((rows) => unanswered(rows, chat))
    if (!next) return
    if ([...this.#senders.values()].filter((sender) => sender === next.author).length >= SENDER_CHATS_MAX) {
      this.#deferred.set(next.author, (this.#deferred.get(next.author) ?? new Set<string>()).add(chat))
      return
    }
    this.#senders.set(chat, next.author)
    const answer = next.id.startsWith(REPLY) ? undefined : await this.#ask(next)
    await this.options.write(chat, async (rows, account) => {
      // Another page may have answered meanwhile.
      if (((await rows.get('chats', chat))?.answeredTo ?? 0) >= next.order) return
      if (answer) await write(rows, account, chat, answer, REPLY + crypto.randomUUID(), Date.now())
      const row = await rows.get('chats', chat)
      if (row) rows.put('chats', { ...row, answeredTo: next.order, unread: 0 })
    })
  }

  /** A message that makes the program fail or hang gets no answer. Otherwise any sender could stop the program forever. */
  async #ask(message: Message): Promise<Draft | undefined> {
    let giveUp: (error: Error) => void
    const late = new Promise<never>((_, reject) => (giveUp = reject))
    const timer = setTimeout(() => giveUp(new Error('no answer within 5 minutes')), ANSWER_WITHIN_MS)
    this.#timers.add(timer)
    try {
      const answer = await Promise.race([this.options.work(message), late])
      return answer ? (typeof answer === 'string' ? { is: 'text', text: answer } : answer) : undefined
    } catch (error) {
      console.error('Roost leaves a message without an answer, because the program has failed', error)
      return undefined
    } finally {
      clearTimeout(timer)
      this.#timers.delete(timer)
    }
  }
}

async function unanswered(rows: Reader, chat: string): Promise<Message | undefined> {
  for (let after = (await rows.get('chats', chat))?.answeredTo ?? 0; ; ) {
    const page = await rows.scan('messages', { first: [chat, after + 1], last: [chat, Infinity], limit: PAGE_MESSAGES })
    const found = page.find(({ isMine, content }) => !isMine && 'text' in content)
    const last = page.at(-1)
    if (found || !last) return found
    after = last.order
  }
}
