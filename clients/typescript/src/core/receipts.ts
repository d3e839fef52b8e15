/**
 * Delivery status of outgoing messages. A status never moves backward, and never advances beyond
 * what the server has reported.
 *
 * A receipt can arrive before this device learns the message's ref, either from the send response
 * or from a copy of another device's message. Receipts are therefore applied to stored messages and
 * also kept as ranges for messages whose refs arrive later. A watermark is a receipt that covers
 * all seqs up to a given one. See docs/reference/protocol.md for the rules.
 */

import {
  Kind,
  type Range,
  type Receipt,
  type Receipts,
  Status,
} from '../gen/roost/v1/messaging_pb.js'
import { messageRefKey, newestFirst } from './messages.js'
import type {
  MessageRow,
  ReadTransaction,
  ReceiptRange,
  ReceiptType,
  WriteTransaction,
} from './store.js'
import type { Cursor, DeliveryStatus } from './types.js'

export const RECEIPT_TYPES: Partial<Record<Status, ReceiptType>> = {
  [Status.DELIVERED]: 'delivered',
  [Status.READ]: 'read',
  [Status.EXPIRED]: 'expired',
}

/** The order in which to apply stored receipts: watermarks do not apply to expired messages. */
export const RECEIPT_ORDER = ['expired', 'read', 'delivered'] as const

/** Allowed status transitions. A delivered message stays delivered even if the server loses it. */
const TRANSITIONS: Partial<Record<DeliveryStatus['type'], ReceiptType[]>> = {
  accepted: ['delivered', 'read', 'expired'],
  delivered: ['read'],
}

export async function applyReceipts(
  tx: WriteTransaction,
  { receipts, missedUpTo }: Receipts,
): Promise<void> {
  if (missedUpTo > 0n) await queryPendingStatuses(tx)
  for (const receipt of receipts) await applyReceipt(tx, receipt)
}

/**
 * Computes the status of the message at `messageRef` from the server's response and any earlier
 * receipts.
 */
export async function resolveStatus(
  tx: ReadTransaction,
  { chat, status }: MessageRow,
  messageRef: Cursor,
  serverStatus: Status,
): Promise<DeliveryStatus> {
  let current = nextStatus(
    status && status.type !== 'queued' && status.type !== 'unknown' ? status : { type: 'accepted' },
    RECEIPT_TYPES[serverStatus],
  )
  for (const receiptType of RECEIPT_ORDER) {
    const key = [chat, messageRef.incarnation, receiptType]
    const [receiptRange] = await tx.scan('receiptRanges', {
      first: [...key, messageRef.seq],
      last: [...key, Infinity],
      limit: 1,
    })
    if (receiptRange && receiptRange.first <= messageRef.seq)
      current = nextStatus(current, receiptType)
  }
  return current
}

/** Advances the status of an outgoing message, unless that would be a regression. */
export function advanceStatus(
  tx: WriteTransaction,
  message: MessageRow,
  receiptType: ReceiptType,
): void {
  if (message.status)
    tx.put('messages', {
      ...message,
      status: nextStatus(message.status, receiptType),
      isStatusUnknown: undefined,
    })
}

/**
 * Queues a status query for a message. The server responds only to the device that sent the
 * message.
 */
export function enqueueStatusQuery(
  tx: WriteTransaction,
  { chat, localId, id, messageRef, sentAtMs, queuePosition, isImported }: MessageRow,
): void {
  if (!messageRef || sentAtMs === undefined || queuePosition || isImported) return
  tx.put('outbox', {
    localId,
    id,
    to: chat,
    kind: Kind.UNSPECIFIED,
    body: new Uint8Array(),
    sentAtMs,
    statusOf: messageRef,
  })
}

async function applyReceipt(
  tx: WriteTransaction,
  { peer, incarnation, status, ranges, upToSeq, lost }: Receipt,
): Promise<void> {
  const receiptType = RECEIPT_TYPES[status]
  if (!receiptType) return
  const queue = { chat: peer, incarnation: Number(incarnation) }
  for (const range of ranges)
    await applyRange(tx, { ...queue, receiptType, ...toNumberRange(range) })
  if (upToSeq === 0n) return
  const deliveredUpTo = Math.max(
    await getWatermark(tx, { ...queue, receiptType: 'delivered' }),
    await getWatermark(tx, { ...queue, receiptType: 'read' }),
  )
  for (const { first, last } of lost.map(toNumberRange)) {
    if (last > deliveredUpTo)
      await applyRange(tx, {
        ...queue,
        receiptType: 'expired',
        first: Math.max(first, deliveredUpTo + 1),
        last,
      })
  }
  await applyWatermark(tx, { ...queue, receiptType, first: 0, last: Number(upToSeq) }, lost)
}

async function applyRange(tx: WriteTransaction, receiptRange: ReceiptRange): Promise<void> {
  const messages = await messagesInRange(tx, receiptRange)
  for (const message of messages) advanceStatus(tx, message, receiptRange.receiptType)
  // Keep the range if it has seqs that do not match a stored message yet.
  if (messages.length <= receiptRange.last - receiptRange.first)
    tx.put('receiptRanges', receiptRange)
}

async function applyWatermark(
  tx: WriteTransaction,
  receiptRange: ReceiptRange,
  lost: Range[],
): Promise<void> {
  const oldWatermark = await getWatermark(tx, receiptRange)
  if (receiptRange.last <= oldWatermark) return
  const isLost = (seq = 0): boolean => lost.some(({ first, last }) => first <= seq && seq <= last)
  for (const message of await messagesInRange(tx, { ...receiptRange, first: oldWatermark + 1 })) {
    if (!message.isStatusUnknown && !isLost(message.messageRef?.seq))
      advanceStatus(tx, message, receiptRange.receiptType)
  }
  // The watermark replaces the ranges below it, so it is always the first range of its type.
  const key = [receiptRange.chat, receiptRange.incarnation, receiptRange.receiptType]
  for (const { last } of await tx.scan('receiptRanges', {
    first: key,
    last: [...key, receiptRange.last],
  }))
    tx.delete('receiptRanges', [...key, last])
  tx.put('receiptRanges', receiptRange)
}

async function getWatermark(
  tx: ReadTransaction,
  { chat, incarnation, receiptType }: Omit<ReceiptRange, 'first' | 'last'>,
): Promise<number> {
  const key = [chat, incarnation, receiptType]
  const [receiptRange] = await tx.scan('receiptRanges', {
    first: key,
    last: [...key, Infinity],
    limit: 1,
  })
  return receiptRange?.first === 0 ? receiptRange.last : 0
}

/**
 * Returns the stored outgoing messages in a range. Messages that are being resent after a restore
 * are excluded, because their old refs are no longer valid.
 */
async function messagesInRange(
  tx: ReadTransaction,
  { chat, incarnation, first, last }: ReceiptRange,
): Promise<MessageRow[]> {
  const key = (seq: number) => messageRefKey(chat, true, { incarnation, seq })
  const refs = await tx.scan('messageRefs', { first: key(first), last: key(last) })
  const messages = refs.map(async ({ localId, seq }) => {
    const message = localId === undefined ? undefined : await tx.get('messages', [chat, localId])
    const isInRange =
      message?.isOwn &&
      message.messageRef?.incarnation === incarnation &&
      message.messageRef.seq === seq
    return isInRange && !(await isQueuedForResend(tx, message)) ? [message] : []
  })
  return (await Promise.all(messages)).flat()
}

/**
 * Handles missed receipts, any of which may have reported that a message expired. Queues a status
 * query for each message whose status is not final.
 */
async function queryPendingStatuses(tx: WriteTransaction): Promise<void> {
  for (const { id: to } of await tx.scan('chats')) {
    for await (const message of newestFirst(tx, to)) {
      const { status } = message
      if (!status || !TRANSITIONS[status.type] || (await isQueuedForResend(tx, message))) continue
      if (status.type === 'accepted') tx.put('messages', { ...message, isStatusUnknown: true })
      enqueueStatusQuery(tx, message)
    }
  }
}

async function isQueuedForResend(
  tx: ReadTransaction,
  { chat, localId }: MessageRow,
): Promise<boolean> {
  return (await tx.get('outbox', [chat, localId]))?.isResend === true
}

/** Returns the status after a receipt, or `status` itself if the receipt does not advance it. */
export function nextStatus(
  status: DeliveryStatus,
  receiptType: ReceiptType | undefined,
): DeliveryStatus {
  return receiptType && TRANSITIONS[status.type]?.includes(receiptType)
    ? { type: receiptType }
    : status
}

const toNumberRange = ({ first, last }: Range) => ({ first: Number(first), last: Number(last) })
