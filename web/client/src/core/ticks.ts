/**
 * The ticks of this user's messages. A tick never goes back, and never says more than the server has reported.
 *
 * A receipt may come before the answer or the copy that gives a message its place. So receipts are applied to the stored messages,
 * and are kept as marks for the others. docs/PROTOCOL.md has the rules.
 */

import { Kind, type Range, type Receipt, type Receipts, Status } from '../gen/roost/v1/messaging_pb.js'
import { keyOf, newest } from './chats.js'
import type { Cursor } from './session.js'
import type { Mark, Message, Reader, Sent, Tick, Writer } from './store.js'

const TICKS: Partial<Record<Status, Tick>> = {
  [Status.DELIVERED]: 'delivered',
  [Status.READ]: 'read',
  [Status.EXPIRED]: 'expired',
}

/** What a message can become. A delivered message that the server loses stays delivered. */
const NEXT: Partial<Record<Sent['is'], Tick[]>> = { accepted: ['delivered', 'read', 'expired'], delivered: ['read'] }

/** Stores receipts, and returns the chats that have changed. */
export async function takeReceipts(rows: Writer, { receipts, missedUpTo }: Receipts): Promise<string[]> {
  const chats = missedUpTo > 0n ? await askAgain(rows) : []
  for (const receipt of receipts) await takeReceipt(rows, receipt)
  return [...chats, ...receipts.map(({ peer }) => peer)]
}

/** The tick of a message at this place: what the server has answered, and the receipts that came before. */
export async function sentOf(rows: Reader, { chat, sent }: Message, place: Cursor, status: Status): Promise<Sent> {
  let now = further(sent && sent.is !== 'queued' && sent.is !== 'unknown' ? sent : { is: 'accepted' }, TICKS[status])
  // A watermark does not count for an expired message, so `expired` is first.
  for (const tick of ['expired', 'read', 'delivered'] as const) {
    const key = [chat, place.incarnation, tick]
    const [mark] = await rows.scan('marks', { first: [...key, place.seq], last: [...key, Infinity], limit: 1 })
    if (mark && mark.first <= place.seq) now = further(now, tick)
  }
  return now
}

/** Gives a message of this user a tick, unless the tick would go back. */
export function advance(rows: Writer, message: Message, tick: Tick): void {
  if (message.sent) rows.put('messages', { ...message, sent: further(message.sent, tick), isInDoubt: undefined })
}

/** Puts a question for the status of a message into the outbox. The server answers only the device that has sent the message. */
export function question(rows: Writer, { chat, order, id, place, sentAtMs }: Message): void {
  if (!place || sentAtMs === undefined) return
  rows.put('outbox', { order, id, to: chat, kind: Kind.UNSPECIFIED, body: new Uint8Array(), sentAtMs, statusOf: place })
}

async function takeReceipt(rows: Writer, { peer, incarnation, status, exactly, upToSeq, lost }: Receipt): Promise<void> {
  const tick = TICKS[status]
  if (!tick) return
  const queue = { chat: peer, incarnation: Number(incarnation) }
  for (const range of exactly) await takeExactly(rows, { ...queue, tick, ...numbers(range) })
  if (upToSeq === 0n) return
  const delivered = Math.max(await watermark(rows, { ...queue, tick: 'delivered' }), await watermark(rows, { ...queue, tick: 'read' }))
  for (const { first, last } of lost.map(numbers)) {
    if (last > delivered) await takeExactly(rows, { ...queue, tick: 'expired', first: Math.max(first, delivered + 1), last })
  }
  await takeWatermark(rows, { ...queue, tick, first: 0, last: Number(upToSeq) }, lost)
}

async function takeExactly(rows: Writer, mark: Mark): Promise<void> {
  const messages = await covered(rows, mark)
  for (const message of messages) advance(rows, message, mark.tick)
  if (messages.length <= mark.last - mark.first) rows.put('marks', mark)
}

async function takeWatermark(rows: Writer, mark: Mark, lost: Range[]): Promise<void> {
  const before = await watermark(rows, mark)
  if (mark.last <= before) return
  const isLost = (seq = 0): boolean => lost.some(({ first, last }) => first <= seq && seq <= last)
  for (const message of await covered(rows, { ...mark, first: before + 1 })) {
    if (!message.isInDoubt && !isLost(message.place?.seq)) advance(rows, message, mark.tick)
  }
  // The watermark replaces the marks below it, so it is the first mark of its tick.
  const key = [mark.chat, mark.incarnation, mark.tick]
  for (const { last } of await rows.scan('marks', { first: key, last: [...key, mark.last] })) rows.delete('marks', [...key, last])
  rows.put('marks', mark)
}

async function watermark(rows: Reader, { chat, incarnation, tick }: Omit<Mark, 'first' | 'last'>): Promise<number> {
  const key = [chat, incarnation, tick]
  const [mark] = await rows.scan('marks', { first: key, last: [...key, Infinity], limit: 1 })
  return mark?.first === 0 ? mark.last : 0
}

/** The stored messages of this user in a range. A message that is sent again after a restoration has left its old place. */
async function covered(rows: Reader, { chat, incarnation, first, last }: Mark): Promise<Message[]> {
  const key = (seq: number) => keyOf(chat, true, { incarnation, seq })
  const places = await rows.scan('places', { first: key(first), last: key(last) })
  const messages = places.map(async ({ order, seq }) => {
    const message = order === undefined ? undefined : await rows.get('messages', [chat, order])
    const isThere = message?.isMine && message.place?.incarnation === incarnation && message.place.seq === seq
    return isThere && !(await isRepeated(rows, message)) ? [message] : []
  })
  return (await Promise.all(messages)).flat()
}

/**
 * Receipts are missing, so a message with one tick may have expired. Puts a question for each open message into the outbox, and returns
 * the chats of these messages.
 */
async function askAgain(rows: Writer): Promise<string[]> {
  const chats = new Set<string>()
  for (const { id: to } of await rows.scan('chats')) {
    for await (const message of newest(rows, to)) {
      const { sent } = message
      if (!sent || !NEXT[sent.is] || (await isRepeated(rows, message))) continue
      if (sent.is === 'accepted') rows.put('messages', { ...message, isInDoubt: true })
      question(rows, message)
      chats.add(to)
    }
  }
  return [...chats]
}

async function isRepeated(rows: Reader, { chat, order }: Message): Promise<boolean> {
  return (await rows.get('outbox', [chat, order]))?.isRepeated === true
}

function further(sent: Sent, tick: Tick | undefined): Sent {
  return tick && NEXT[sent.is]?.includes(tick) ? { is: tick } : sent
}

const numbers = ({ first, last }: Range) => ({ first: Number(first), last: Number(last) })
