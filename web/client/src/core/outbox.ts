/** What this device writes, as rows. A message is stored before it is sent, and keeps its id for ever. */

import { Code, Relation, type SendAnswer, Status } from '../gen/roost/v1/messaging_pb.js'
import { bodyOf } from './body.js'
import { apply, chatOf, nextOrder, putPlace, remove } from './chats.js'
import { fromWire, type Outgoing } from './session.js'
import { type About, type Account, type Content, isGroup, type Message, type Queued, ROOST_CHAT, updatePerson, value, type Writer } from './store.js'
import { advance, question, sentOf } from './ticks.js'

/** What a person does in a chat. */
export type Draft =
  | { is: 'text'; text: string; replyTo?: Message }
  | { is: 'reaction'; emoji: string; to: Message }
  | { is: 'edit'; text: string; of: Message }
  | { is: 'deletion'; of: Message }

/** A message cannot be referred to before the server has accepted it. */
export class NotSentYet extends Error {
  override name = 'NotSentYet'
  constructor() {
    super('the message is not sent yet')
  }
}

/** The account no longer has this device, so a message could never be sent. Sign in again first. */
export class SignedOut extends Error {
  override name = 'SignedOut'
  constructor() {
    super('this device was removed from its account')
  }
}

/** A file for a chat, in memory. WebKit cannot store a `Blob` in private mode. */
export interface FileDraft {
  is: 'file'
  bytes: Uint8Array
  /** The media type. */
  type: string
  name: string
  /** A small JPEG picture, which others see at once. */
  preview?: Uint8Array
  /** The size of a picture in pixels. */
  width?: number
  height?: number
  text?: string
  replyTo?: Message
}

const RELATIONS = { reaction: Relation.REACTION, edit: Relation.EDIT, deletion: Relation.DELETION }

/** Stores what a person has written. A file's message is sent after the upload. `id` must be new. */
export async function write(rows: Writer, account: Account, to: string, draft: Draft | FileDraft, id: string, nowMs: number): Promise<void> {
  if (to === ROOST_CHAT) throw new Error('nothing can be sent to ROOST_CHAT')
  if (await value(rows, 'isRemoved')) throw new SignedOut()
  const chat = await chatOf(rows, to, nowMs)
  const order = nextOrder(chat, nowMs)
  if (draft.is !== 'text' && draft.is !== 'file') {
    rows.put('chats', { ...chat, lastRevision: order })
    return revise(rows, account, { order, id, to }, draft)
  }
  const about = draft.replyTo && aboutOf(Relation.REPLY, draft.replyTo)
  const content = contentFor(account, draft)
  const message: Message = { chat: to, order, id, author: account.user, isMine: true, atMs: nowMs, content, sent: { is: 'queued' } }
  if (draft.replyTo) message.reply = { author: draft.replyTo.author, order: draft.replyTo.order }
  if (!chat.hasWritten && !isGroup(to)) await updatePerson(rows, to, { isContact: true })
  rows.put('messages', message)
  rows.put('chats', { ...chat, last: order, atMs: nowMs, unread: 0, isAsking: false, hasWritten: true, draft: undefined })
  if (draft.is === 'text') return rows.put('outbox', { order, id, to, about, ...bodyOf(content) })
  rows.put('files', { chat: to, order, bytes: draft.bytes })
  rows.put('transfers', { chat: to, order, is: 'upload', owner: account.user, about })
}

/** Replaces a refused, expired or unknown message by a new one. It is one transaction, so a second call sends nothing. */
export async function writeAgain(rows: Writer, account: Account, chat: string, order: number, id: string, nowMs: number): Promise<void> {
  const { content, sent, reply } = (await rows.get('messages', [chat, order])) ?? {}
  if (sent?.is !== 'refused' && sent?.is !== 'expired' && sent?.is !== 'unknown') return
  const file = await rows.get('files', [chat, order])
  const replyTo = reply?.order === undefined ? undefined : await rows.get('messages', [chat, reply.order])
  if (content?.is === 'text') await write(rows, account, chat, { ...content, replyTo }, id, nowMs)
  else if (content?.is === 'file' && file) await write(rows, account, chat, { ...content.file, ...content, bytes: file.bytes, replyTo }, id, nowMs)
  else return
  await remove(rows, chat, order)
}

/** Stores the sending times of messages. Returns those that the user has not deleted meanwhile. */
export async function stamp(rows: Writer, messages: Outgoing[]): Promise<Outgoing[]> {
  const kept: Outgoing[] = []
  for (const message of messages) {
    const queued = await rows.get('outbox', [message.to, message.order])
    if (queued?.id !== message.id) continue
    rows.put('outbox', { ...queued, sentAtMs: message.sentAtMs })
    kept.push(message)
  }
  return kept
}

/** Stores the server's final answer to a message, or to a question about it. `atMs` is the server's time. */
export async function answered(rows: Writer, { to, order, id }: Pick<Outgoing, 'to' | 'order' | 'id'>, answer: SendAnswer, atMs: number): Promise<void> {
  const queued = await rows.get('outbox', [to, order])
  if (queued?.id !== id) return
  rows.delete('outbox', [to, order])
  if (answer.status === Status.REFUSED) return refused(rows, queued, answer.error?.code ?? Code.INTERNAL)
  const place = answer.place ? fromWire(answer.place) : queued.statusOf
  const lastRemoval = place && isGroup(to) ? { ...place, seq: Number(answer.lastRemovalSeq) } : undefined
  if (!queued.statusOf) rows.put('acceptances', { atMs, to, order, id, sentAtMs: queued.sentAtMs, about: queued.about, lastRemoval })
  const message = await rows.get('messages', [to, order])
  if (!message || !place) return
  const sent = await sentOf(rows, message, place, answer.status)
  rows.put('messages', { ...message, place, sent, sentAtMs: queued.sentAtMs, isInDoubt: undefined })
  await putPlace(rows, message, place)
}

/**
 * Gives up the messages that a removed device has sent without an answer. The server knows ids by device, so a new one could double
 * them. The next device may get copies of all that the removed one has sent, and recognizes them by their origins.
 */
export async function giveUpSent(rows: Writer, { user: author, device }: Account): Promise<void> {
  const [accepted, unanswered] = [await rows.scan('acceptances'), await rows.scan('outbox')]
  for (const { to: chat, order, id, sentAtMs } of [...accepted, ...unanswered]) {
    if (sentAtMs) rows.put('origins', { sentAtMs, chat, author, device, id, order })
  }
  for (const { atMs, to, order } of accepted) rows.delete('acceptances', [atMs, to, order])
  for (const queued of unanswered.filter(({ sentAtMs }) => sentAtMs)) {
    rows.delete('outbox', [queued.to, queued.order])
    const message = await rows.get('messages', [queued.to, queued.order])
    if (message?.sent?.is === 'queued') rows.put('messages', { ...message, sent: { is: 'unknown' } })
    else await refused(rows, queued, Code.ID_TOO_OLD)
  }
}

/** Stores a reaction, an edit or a deletion, and shows it at once. */
async function revise(rows: Writer, { user }: Account, key: Pick<Queued, 'order' | 'id' | 'to'>, draft: Exclude<Draft, { is: 'text' }>): Promise<void> {
  const target = draft.is === 'reaction' ? draft.to : draft.of
  const text = draft.is === 'reaction' ? draft.emoji : draft.is === 'edit' ? draft.text : ''
  const before = await rows.get('messages', [key.to, target.order])
  const about = aboutOf(RELATIONS[draft.is], before ?? target)
  await apply(rows, key.to, target.order, { relation: about.relation, by: user, text })
  rows.put('outbox', { ...key, about, before, ...bodyOf({ is: 'text', text }) })
}

/** A message keeps its tick if only a question about it is refused. */
async function refused(rows: Writer, { to, order, statusOf, isRepeated, about, before }: Queued, code: Code): Promise<void> {
  const message = await rows.get('messages', [to, before?.order ?? order])
  if (!message || statusOf) return
  // The backup may have a message whose id is too old. Any other refusal means that the server has lost the message.
  if (isRepeated) return code === Code.ID_TOO_OLD ? question(rows, message) : advance(rows, message, 'expired')
  if (!before) return rows.put('messages', { ...message, sent: { is: 'refused', code } })
  if (about?.relation === Relation.REACTION) {
    const by = (await value(rows, 'account'))?.user ?? ''
    return apply(rows, to, before.order, { relation: about.relation, by, text: before.reactions?.[by] ?? '' })
  }
  const { content, isEdited, reply, reactions } = before
  if (about?.relation === Relation.EDIT && message.content.is === 'deleted') return
  // A deletion has deleted the file here.
  if (content.is === 'file') content.file.isHere = (await rows.get('files', [to, before.order])) !== undefined
  rows.put('messages', { ...message, content, isEdited, reply, reactions: message.reactions ?? reactions })
}

function contentFor({ user }: Account, draft: Extract<Draft, { is: 'text' }> | FileDraft): Content {
  if (draft.is === 'text') return { is: 'text', text: draft.text }
  const { bytes, type, name, preview, width, height, text = '' } = draft
  return { is: 'file', text, file: { owner: user, id: '', name, type, bytes: bytes.length, preview, width, height, isHere: true } }
}

function aboutOf(relation: Relation, { author, place }: Message): About {
  if (!place) throw new NotSentYet()
  return { relation, author, place }
}
