/** A program that answers messages. The answer is stored together with the note that it was given, so each message gets one. */

import { type Draft, write } from './core/outbox.js'
import type { Account, Message, Reader, Store, Writer } from './core/store.js'

/** What a program answers. */
export type Answer = Draft | string | undefined | void

const PAGE_MESSAGES = 20

export interface BotOptions {
  store: Store
  /** Changes the store, and sends what is new in this chat. */
  write: (chat: string, work: (rows: Writer, account: Account) => Promise<void>) => Promise<void>
  work: (message: Message) => Answer | Promise<Answer>
}

export class Bot {
  readonly #chats = new Set<string>()
  #isBusy = false
  #isOver = false

  constructor(private readonly options: BotOptions) {}

  /** These chats may have new messages. */
  check(chats: string[]): void {
    for (const chat of chats) this.#chats.add(chat)
    if (!this.#isBusy) void this.#run()
  }

  end(): void {
    this.#isOver = true
  }

  /** The chats take turns: an answer is a change, which adds its chat again. */
  async #run(): Promise<void> {
    this.#isBusy = true
    for (const chat of this.#chats) {
      if (this.#isOver) break
      this.#chats.delete(chat)
      await this.#answerNext(chat).catch((error) => console.error('Roost tries an answer again at the next change of its chat', error))
    }
    this.#isBusy = false
  }

  async #answerNext(chat: string): Promise<void> {
    const next = await this.options.store.read((rows) => unanswered(rows, chat))
    if (!next) return
    const answer = await this.#ask(next)
    await this.options.write(chat, async (rows, account) => {
      // Another page may have answered meanwhile.
      if (((await rows.get('chats', chat))?.answeredTo ?? 0) >= next.order) return
      if (answer) await write(rows, account, chat, answer, crypto.randomUUID(), Date.now())
      const row = await rows.get('chats', chat)
      if (row) rows.put('chats', { ...row, answeredTo: next.order, unread: 0 })
    })
  }

  /** A message that makes the program fail gets no answer. Otherwise any sender could stop the program for ever. */
  async #ask(message: Message): Promise<Draft | undefined> {
    try {
      const answer = await this.options.work(message)
      return answer ? (typeof answer === 'string' ? { is: 'text', text: answer } : answer) : undefined
    } catch (error) {
      console.error('Roost leaves a message without an answer, because the program has failed', error)
      return undefined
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
