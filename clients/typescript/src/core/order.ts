/**
 * The order of a chat's messages; see "The order of a chat" in `docs/reference/protocol.md`.
 *
 * A sort key has four fixed-width hexadecimal parts: a group's incarnation, the order that the
 * server has assigned, a hash that breaks ties alike on all devices, and the local id. A queued
 * message is at the bottom. Any other message without an order stays after the one that was newest
 * at the time.
 */

import { getTextEncoding } from '@bufbuild/protobuf/wire'
import { isGroup } from './ids.js'
import type { KeyRange, MessageRow, ReadTransaction } from './store.js'
import type { Cursor } from './types.js'

const DIGITS = 14
const QUEUED = 'f'.repeat(2 * DIGITS + 8)
/** Greater than every sort key. */
export const END = '~'

/** Formats a number of up to 53 bits so that it sorts as text. */
export const toHex = (value: number): string => value.toString(16).padStart(DIGITS, '0')

/** Returns the range of a chat's messages between two sort keys, inclusive. */
export function inOrder(chat: string, first = '', last = END): KeyRange {
  return { index: 'messagesInOrder', first: [chat, first], last: [chat, last] }
}

/** Returns `MessageRow.order` for a ref and an `order` from the wire. */
export function toOrder(chat: string, messageRef: Cursor, order: bigint): Cursor {
  // The two directions of a direct chat have unrelated incarnations.
  const incarnation = isGroup(chat) ? messageRef.incarnation : 0
  return { incarnation, seq: Math.min(Number(order), Number.MAX_SAFE_INTEGER) || messageRef.seq }
}

/** Returns a message's sort key, or an empty one if it must be placed with `placeAfter`. */
export function toSortKey({
  order,
  status,
  author,
  id,
  localId,
  sortKey = '',
}: MessageRow): string {
  if (order) return format(order, fnv1a(`${author} ${id}`), localId)
  if (status?.type === 'queued') return QUEUED + toHex(localId)
  return sortKey < QUEUED ? sortKey : ''
}

/** Returns the sort key for a message without an order that follows `sortKey`. */
export const placeAfter = (sortKey: string, localId: number): string =>
  format(parseOrder(sortKey), 0xffffffff, localId)

/** Returns the sort key of a chat's newest message that is not queued, or an empty one. */
export async function newestPlaced(tx: ReadTransaction, chat: string): Promise<string> {
  const range = { ...inOrder(chat, '', QUEUED), reverse: true, limit: 1 }
  return (await tx.scan('messages', range))[0]?.sortKey ?? ''
}

/** Returns the order in a sort key. It is zero for an empty key. */
export function parseOrder(sortKey: string): Cursor {
  const part = (start: number) => Number.parseInt(sortKey.slice(start, start + DIGITS), 16) || 0
  return { incarnation: part(0), seq: part(DIGITS) }
}

const format = ({ incarnation, seq }: Cursor, tie: number, localId: number): string =>
  toHex(incarnation) + toHex(seq) + toHex(tie).slice(-8) + toHex(localId)

/** The 32-bit FNV-1a hash of a text's UTF-8 bytes (RFC 9923). */
function fnv1a(text: string): number {
  const bytes = getTextEncoding().encodeUtf8(text)
  return bytes.reduce((hash, byte) => Math.imul(hash ^ byte, 0x01000193), 0x811c9dc5) >>> 0
}
