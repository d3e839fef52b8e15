/** The messages of a chat, as rows: their order, their places, and what later messages do to them. */

import { Relation } from '../gen/roost/v1/messaging_pb.js'
import { drop } from './files.js'
import type { Cursor } from './session.js'
import { type About, type Chat, isGroup, type Message, type Reader, type Revision, value, type Writer } from './store.js'

const PAGE_MESSAGES = 100
/** The longest emoji has 15 code units. A longer reaction is ignored. */
const EMOJI_LENGTH_MAX = 32
/** Pictographs, keycaps, flags and their modifiers (Unicode TS #51). A reaction shows no author, so it must not be a text. */
const EMOJI = /^\p{Regional_Indicator}{2}$|^(?:[\d#*]\ufe0f?\u20e3|[\p{Extended_Pictographic}\p{Emoji_Modifier}\u200d\ufe0f\u{e0020}-\u{e007f}])*$/u

/** The chat with a person or group, as it is or new. */
export async function chatOf(rows: Reader, id: string, nowMs: number): Promise<Chat> {
  return (await rows.get('chats', id)) ?? { id, atMs: nowMs, unread: 0 }
}

/** The key of the next message of a chat: microseconds, so that several tabs can write at once. */
export function nextOrder(chat: Chat, nowMs: number): number {
  // The messages that the chat names may have been removed.
  const taken = [chat.last, chat.lastFrom?.order, chat.answeredTo, chat.lastRevision]
  return Math.max(nowMs * 1000, ...taken.map((order) => (order ?? 0) + 1))
}

/** The messages of a chat, the newest first. They are read as far as the caller takes them. */
export async function* newest(rows: Reader, chat: string): AsyncGenerator<Message, void> {
  for (let last = Infinity; ; ) {
    const page = await rows.scan('messages', { first: [chat], last: [chat, last], isBackwards: true, limit: PAGE_MESSAGES })
    yield* page
    const oldest = page[PAGE_MESSAGES - 1]
    if (!oldest) return
    last = oldest.order - 1
  }
}

/** Deletes a message on this device only. */
export async function remove(rows: Writer, id: string, order: number): Promise<void> {
  const message = await rows.get('messages', [id, order])
  if (!message) return
  await drop(rows, message)
  rows.delete('outbox', [id, order])
  rows.delete('messages', [id, order])
  if (message.place) rows.delete('places', keyOf(id, message.isMine, message.place))
  const chat = await rows.get('chats', id)
  if (chat?.last !== order) return
  const { value: last } = await newest(rows, id).next()
  rows.put('chats', { ...chat, last: last?.order })
}

/** Notes the place of a stored message, and applies what has waited for it. */
export async function putPlace(rows: Writer, { chat, order, isMine }: Message, place: Cursor): Promise<void> {
  const known = await rows.get('places', keyOf(chat, isMine, place))
  rows.put('places', { chat, side: sideOf(chat, isMine), ...place, order })
  for (const revision of known?.early ?? []) await apply(rows, chat, order, revision)
}

/** Applies a reaction, an edit or a deletion that has come. */
export async function refer(rows: Writer, chat: string, me: string, about: About, revision: Revision): Promise<void> {
  const isMine = about.author === me
  const place = await exactPlace(rows, chat, isMine, about.place)
  const known = await rows.get('places', keyOf(chat, isMine, place))
  if (known?.order !== undefined) return apply(rows, chat, known.order, revision)
  // The answer to a message of this device may come after the reaction to it.
  const [unanswered] = await rows.scan('outbox', { first: [chat], last: [chat, Infinity], limit: 1 })
  if (!isMine || !unanswered) return
  const others = (known?.early ?? []).filter(({ by, relation }) => by !== revision.by || relation !== revision.relation)
  rows.put('places', { chat, side: sideOf(chat, isMine), ...place, early: [...others, revision] })
}

/** Changes a stored message, if the sender of the change has the right. */
export async function apply(rows: Writer, chat: string, order: number, { relation, by, text }: Revision): Promise<void> {
  const message = await rows.get('messages', [chat, order])
  if (!message || message.content.is === 'deleted') return
  const { content, author } = message
  if (relation === Relation.REACTION && text.length <= EMOJI_LENGTH_MAX && EMOJI.test(text)) {
    const { [by]: _, ...others } = message.reactions ?? {}
    rows.put('messages', { ...message, reactions: text ? { ...others, [by]: text } : others })
  } else if (relation === Relation.EDIT && by === author) {
    rows.put('messages', { ...message, content: content.is === 'file' ? { ...content, text } : { is: 'text', text }, isEdited: true })
  } else if (relation === Relation.DELETION && (by === author || isGroup(chat))) {
    // In a group, the server has checked that the sender is the author or an administrator.
    await drop(rows, message)
    const isByMe = by === (await value(rows, 'account'))?.user
    rows.put('messages', { ...message, content: { is: 'deleted', isByMe }, reactions: undefined, reply: undefined })
  }
}

/** The message that a reference names. */
export async function referred(rows: Reader, chat: string, me: string, about: About): Promise<Message | undefined> {
  const isMine = about.author === me
  const place = await rows.get('places', keyOf(chat, isMine, await exactPlace(rows, chat, isMine, about.place)))
  return place?.order === undefined ? undefined : rows.get('messages', [chat, place.order])
}

/** The key of a row of `places`. */
export function keyOf(chat: string, isMine: boolean, { incarnation, seq }: Cursor): (string | number)[] {
  return [chat, sideOf(chat, isMine), incarnation, seq]
}

/** In a reference, the incarnation 0 stands for the current one. */
async function exactPlace(rows: Reader, chat: string, isMine: boolean, place: Cursor): Promise<Cursor> {
  if (place.incarnation !== 0) return place
  const side = sideOf(chat, isMine)
  const [last] = await rows.scan('places', { first: [chat, side], last: [chat, side, Infinity], isBackwards: true, limit: 1 })
  return { ...place, incarnation: last?.incarnation ?? 0 }
}

function sideOf(chat: string, isMine: boolean): 0 | 1 {
  return isMine && !isGroup(chat) ? 1 : 0
}
