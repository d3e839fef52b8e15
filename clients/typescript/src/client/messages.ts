/**
 * Reading, searching and sending messages. The methods of `Roost` with the same names document the
 * behavior.
 */

import { getText, mediaKind } from '../core/body.js'
import { DeviceRemovedError, InvalidError, NotSignedInError } from '../core/errors.js'
import { CALL_SIGNAL_PREFIX } from '../core/ids.js'
import { deleteMessage, getOrCreateChat, messagePages } from '../core/messages.js'
import { inOrder } from '../core/order.js'
import { enqueueMessage, enqueueResend, type LoadedDraft } from '../core/outbox.js'
import { getMetadata, type MessageRow } from '../core/store.js'
import type { Content, Draft, Message, MessageKey } from '../core/types.js'
import { markRead } from '../core/unread.js'
import type { ClientContext } from './context.js'
import { Views } from './views.js'

const DRAFT_TYPES: Draft['type'][] = ['text', 'custom', 'file', 'reaction', 'edit', 'deletion']

export function getMessage(
  context: ClientContext,
  chat: string,
  localId: number,
): Promise<Message | undefined> {
  return context.view((views) => views.messageAt({ chat, localId }))
}

export function getMessages(
  context: ClientContext,
  chat: string,
  limit: number,
  before?: string,
): Promise<Message[]> {
  return context.view(async (views) => {
    const range = { ...inOrder(chat, '', before ?? undefined), reverse: true, limit: limit + 1 }
    const rows = (await views.tx.scan('messages', range)).filter(
      ({ sortKey }) => sortKey !== before,
    )
    return views.toMessages(rows.slice(0, limit).reverse())
  })
}

export function getMessagesFrom(
  context: ClientContext,
  chat: string,
  sortKey: string,
  limit: number,
): Promise<Message[]> {
  return context.view(async (views) =>
    views.toMessages(await views.tx.scan('messages', { ...inOrder(chat, sortKey), limit })),
  )
}

export async function search(
  context: ClientContext,
  query: string,
  limit: number,
  chat?: string,
  signal?: AbortSignal,
): Promise<Message[]> {
  // Strip long runs of combining marks first, because normalizing them takes quadratic time.
  const fold = (text: string): string =>
    text
      .replace(/\p{M}{8,}/gu, '')
      .normalize('NFKD')
      .replace(/[\u0300-\u036f]/g, '')
      .toLocaleLowerCase()
  const terms = fold(query).split(/\s+/).filter(Boolean)
  const matches = (text: string): boolean => terms.every((word) => text.includes(word))
  const byAge = (a: MessageRow, b: MessageRow): number =>
    b.timestampMs - a.timestampMs || ((a.sortKey ?? '') < (b.sortKey ?? '') ? 1 : -1)
  let results: MessageRow[] = []
  for await (const page of terms.length > 0 ? messagePages(context.store, chat) : []) {
    if (signal?.aborted) break
    results.push(...page.filter(({ content }) => matches(fold(searchableText(content)))))
    results = results.sort(byAge).slice(0, limit)
  }
  return context.view((views) => views.toMessages(results))
}

export async function send(
  context: ClientContext,
  chat: string,
  content: string | Draft,
  replyTo?: MessageKey,
): Promise<Message> {
  const draft = { ...(await loadDraft(content)), ...(replyTo && { replyTo }) }
  return context.update(chat, async (tx, account) => {
    const row = await enqueueMessage(tx, account, chat, draft, crypto.randomUUID(), Date.now())
    return new Views(tx).toMessage(row)
  })
}

/** Reads the file of a draft, which cannot be done inside a transaction. */
export async function loadDraft(draft: string | Draft): Promise<LoadedDraft> {
  if (typeof draft === 'string') return { type: 'text', text: draft }
  if (!DRAFT_TYPES.includes(draft?.type)) throw new InvalidError('expected a string or a draft')
  if (draft.type !== 'file') return draft
  const { content, ...attachment } = draft
  const unreadable = (): never => {
    throw new InvalidError("the attachment's content is not a readable Blob")
  }
  const bytes = new Uint8Array(await (content?.arrayBuffer?.() ?? unreadable()).catch(unreadable))
  return {
    ...attachment,
    name: draft.name ?? content.name,
    bytes,
    mimeType: content.type,
  }
}

export function resend(context: ClientContext, { chat, localId }: MessageKey): Promise<void> {
  return context.update(chat, (tx, account) =>
    enqueueResend(tx, account, chat, localId, crypto.randomUUID(), Date.now()),
  )
}

export function deleteLocally(
  context: ClientContext,
  { chat, localId }: MessageKey,
): Promise<void> {
  return context.update(chat, async (tx) => {
    // The other devices would otherwise keep it unread, with no way for this one to tell them.
    if ((await tx.get('messages', [chat, localId]))?.isUnread) {
      const row = await getOrCreateChat(tx, chat)
      await markRead(tx, row)
      tx.put('chats', row)
    }
    await deleteMessage(tx, chat, localId)
  })
}

export function pendingCount(context: ClientContext): Promise<number> {
  return context.store.read(async (tx) => {
    const [outboxRows, transfers] = [await tx.scan('outbox'), await tx.scan('transfers')]
    return (
      outboxRows.filter(({ id, statusOf }) => !statusOf && !id.startsWith(CALL_SIGNAL_PREFIX))
        .length +
      transfers.filter(({ type }) => type === 'upload').length +
      ((await getMetadata(tx, 'unsyncedChats'))?.length ?? 0)
    )
  })
}

export async function flush(context: ClientContext, timeoutMs: number): Promise<boolean> {
  const deadlineMs = performance.now() + timeoutMs
  while (!context.closed.aborted) {
    if (!context.account) throw new NotSignedInError()
    if (context.account.isRemoved) throw new DeviceRemovedError()
    const event = context.nextEvent(deadlineMs - performance.now())
    try {
      if ((await pendingCount(context)) === 0) return true
      if (performance.now() >= deadlineMs) return false
      await event.arrival
    } finally {
      event.cancel()
    }
  }
  return false
}

export function dismissFailure(context: ClientContext, id: number): Promise<void> {
  return context.update(undefined, async (tx) => {
    const failure = await tx.get('failures', id)
    tx.delete('failures', id)
    // The event lets the other tabs hide it too.
    if (failure) tx.put('chats', await getOrCreateChat(tx, failure.chat))
  })
}

function searchableText(content: Content): string {
  const hasName = content.type === 'file' && mediaKind(content.file) !== 'voice'
  return hasName ? `${content.text} ${content.file.name}` : getText(content)
}
