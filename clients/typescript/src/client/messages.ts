/**
 * Reading, searching and sending messages. The methods of `Roost` with the same names document the
 * behavior.
 */

import { Bot, type BotReply } from '../bot.js'
import { getText, mediaKind } from '../core/body.js'
import { deleteMessage, getOrCreateChat } from '../core/messages.js'
import { type Draft, enqueueMessage, enqueueResend, type FileDraft } from '../core/outbox.js'
import type { Content, Message } from '../core/store.js'
import type { ClientContext } from './context.js'
import { type MessageView, withQuote, withQuotes } from './views.js'

/** A file to send. Its MIME type is `content.type`. */
export interface Attachment extends Omit<FileDraft, 'bytes' | 'mimeType'> {
  content: Blob
}

/**
 * Number of messages that a search reads per transaction. Writes are blocked while each of these
 * transactions runs.
 */
const SEARCH_PAGE_SIZE = 500

export async function getMessages(
  context: ClientContext,
  chat: string,
  limit: number,
  before: number,
): Promise<MessageView[]> {
  const range = { first: [chat], last: [chat, before - 1], reverse: true, limit }
  return (
    await context.store.read(async (tx) => withQuotes(tx, await tx.scan('messages', range)))
  ).reverse()
}

export async function getMessagesFrom(
  context: ClientContext,
  chat: string,
  from: number,
  limit: number,
): Promise<MessageView[]> {
  const range = { first: [chat, from], last: [chat, Infinity], limit }
  return context.store.read(async (tx) => withQuotes(tx, await tx.scan('messages', range)))
}

export async function search(
  context: ClientContext,
  query: string,
  max: number,
  signal?: AbortSignal,
  chat?: string,
): Promise<MessageView[]> {
  // Strip long runs of combining marks first, because normalizing them takes quadratic time.
  const fold = (text: string): string =>
    text
      .replace(/\p{M}{8,}/gu, '')
      .normalize('NFKD')
      .replace(/[\u0300-\u036f]/g, '')
      .toLocaleLowerCase()
  const terms = fold(query).split(/\s+/)
  const matches = (text: string): boolean => terms.every((word) => text.includes(word))
  let results: Message[] = []
  for (let first: [string, number] | undefined = [chat ?? '', 0]; first && !signal?.aborted;) {
    const range = { first, last: chat ? [chat, Infinity] : undefined, limit: SEARCH_PAGE_SIZE }
    const page: Message[] = await context.store.read((tx) => tx.scan('messages', range))
    results.push(...page.filter(({ content }) => matches(fold(searchableText(content)))))
    results = results.sort((a, b) => b.timestampMs - a.timestampMs).slice(0, max)
    const last = page.at(-1)
    first = last && [last.chat, last.sortKey + 1]
  }
  return context.store.read((tx) => withQuotes(tx, results))
}

export async function send(
  context: ClientContext,
  chat: string,
  draft: Draft | Attachment | string,
  options: { clearDraft?: boolean },
): Promise<void> {
  const normalizedDraft =
    typeof draft === 'string'
      ? { type: 'text' as const, text: draft }
      : draft.type === 'file'
        ? await readAttachment(draft)
        : draft
  await context.updateAndSend(chat, async (tx, account) => {
    await enqueueMessage(tx, account, chat, normalizedDraft, crypto.randomUUID(), Date.now())
    if (options.clearDraft)
      tx.put('chats', { ...(await getOrCreateChat(tx, chat, Date.now())), draft: undefined })
  })
}

export function onMessage(
  context: ClientContext,
  handler: (message: MessageView) => BotReply | Promise<BotReply>,
): () => void {
  const { store } = context
  const bot = new Bot({
    store,
    handler: async (message) => handler(await store.read((tx) => withQuote(tx, message))),
    write: (chat, fn) => context.updateAndSend(chat, fn),
  })
  context.bots.add(bot)
  void store.read((tx) => tx.scan('chats')).then((chats) => bot.schedule(chats.map(({ id }) => id)))
  return () => {
    context.bots.delete(bot)
    bot.stop()
  }
}

export async function resend(context: ClientContext, { chat, sortKey }: Message): Promise<void> {
  await context.updateAndSend(chat, (tx, account) =>
    enqueueResend(tx, account, chat, sortKey, crypto.randomUUID(), Date.now()),
  )
}

export async function deleteLocally(
  context: ClientContext,
  { chat, sortKey }: Pick<Message, 'chat' | 'sortKey'>,
): Promise<void> {
  await context.updateAndSend(chat, (tx) => deleteMessage(tx, chat, sortKey))
}

export async function pendingCount(context: ClientContext): Promise<number> {
  return context.store.read(async (tx) => {
    const [outboxRows, transfers] = [await tx.scan('outbox'), await tx.scan('transfers')]
    return (
      outboxRows.filter(({ statusOf }) => !statusOf).length +
      transfers.filter(({ type }) => type === 'upload').length
    )
  })
}

function searchableText(content: Content): string {
  const hasName = content.type === 'file' && mediaKind(content.file) !== 'voice'
  return hasName ? `${content.text} ${content.file.name}` : getText(content)
}

async function readAttachment({ content, ...attachment }: Attachment): Promise<FileDraft> {
  return {
    ...attachment,
    bytes: new Uint8Array(await content.arrayBuffer()),
    mimeType: content.type,
  }
}
