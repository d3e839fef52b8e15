/**
 * Resends the messages that a cluster lost when it was restored from a backup.
 *
 * Messages keep their ids and send times, so the server deduplicates those that the backup contains
 * and recipients deduplicate the rest. Bodies are rebuilt from the current state of the chat, so
 * edited or deleted text is never resent. A body can then be newer than its send, so it does not go
 * to a group that has regained any member who is known to have been removed.
 */

import { Kind, Relation, type Welcome } from '../gen/roost/v1/messaging_pb.js'
import { encodeBody } from './body.js'
import { confirmUnreadable, isTarget } from './encryption.js'
import { excludedMembers } from './groups.js'
import { CALL_SIGNAL_PREFIX, isGroup } from './ids.js'
import { storeCursor } from './inbox.js'
import { findReferenced, getOrCreateChat } from './messages.js'
import { newestPlaced, parseOrder } from './order.js'
import { dropIfStale, rejectOversizedEdits } from './outbox.js'
import { getConfirmed } from './revisions.js'
import { covers, fromWire } from './session.js'
import {
  type AcceptedMessage,
  type ChatRow,
  getMetadata,
  type KeyRange,
  type MessageRow,
  type OutboxRow,
  PRIMARY_KEYS,
  type ReadTransaction,
  setMetadata,
  type WriteTransaction,
} from './store.js'
import type { Content, Cursor } from './types.js'
import { forgetUnreadIfMissed } from './unread.js'

/** Messages accepted up to this long before a backup are also resent, to allow for clock skew. */
const CLOCK_SKEW_MARGIN_MS = 300_000

/** A smaller difference between the clocks may be the network's latency. */
const CLOCK_ERROR_MAX_MS = 2_000

/** Handles restores that this device has not seen yet. Returns whether there were any. */
export async function applyWelcome(
  tx: WriteTransaction,
  me: string,
  welcome: Welcome,
  nowMs: number,
): Promise<boolean> {
  // The server accepted this device, so any earlier removal was undone by a restore.
  if (await getMetadata(tx, 'isRemoved')) tx.delete('metadata', 'isRemoved')
  // An unnecessary write that succeeds would hide that the store is too full for messages.
  const historyMs = Number(welcome.historyMs)
  if (historyMs !== ((await getMetadata(tx, 'serverHistoryMs')) ?? 0))
    setMetadata(tx, 'serverHistoryMs', historyMs)
  if (welcome.acceptsReports !== ((await getMetadata(tx, 'acceptsReports')) ?? false))
    setMetadata(tx, 'acceptsReports', welcome.acceptsReports)
  if (welcome.cursor) {
    const committed = fromWire(welcome.cursor)
    await forgetUnreadIfMissed(tx, committed)
    await confirmUnreadable(tx, committed, welcome.rewindTo && Number(welcome.rewindTo.seq))
  }
  if (!(await getMetadata(tx, 'firstSessionMs')))
    setMetadata(tx, 'firstSessionMs', Number(welcome.serverTimeMs))
  const ownerSinceMs = Number(welcome.ownerSinceMs)
  if (ownerSinceMs !== ((await getMetadata(tx, 'ownerSinceMs')) ?? 0))
    setMetadata(tx, 'ownerSinceMs', ownerSinceMs)
  const offsetMs = Number(welcome.serverTimeMs) - nowMs
  if (Math.abs(offsetMs - ((await getMetadata(tx, 'clockOffsetMs')) ?? 0)) > CLOCK_ERROR_MAX_MS)
    setMetadata(tx, 'clockOffsetMs', offsetMs)
  await pruneExpired(tx, welcome)
  for (const row of await tx.scan('outbox')) dropIfStale(tx, row, nowMs)
  if (welcome.bodyBytesMax > 0) await rejectOversizedEdits(tx, welcome.bodyBytesMax)
  if (welcome.rewindTo)
    await storeCursor(tx, await getMetadata(tx, 'cursor'), fromWire(welcome.rewindTo))
  const knownRestores = (await getMetadata(tx, 'restores')) ?? []
  const serverRestores = welcome.restores.map(({ id, backupMs }) => ({
    id: String(id),
    backupMs: Number(backupMs),
  }))
  // Compare in both directions: a restore that we have seen disappears from the server's list if
  // the cluster was later restored from a backup taken before it.
  const changedRestores = [
    ...difference(serverRestores, knownRestores),
    ...difference(knownRestores, serverRestores),
  ]
  if (changedRestores.length === 0) return false
  setMetadata(tx, 'restores', serverRestores)
  setMetadata(tx, 'accountFetch', Math.random())
  // The previous cursor may point to an entry that the restore discarded.
  tx.delete('metadata', 'previousCursor')
  // This is the first session with the restored cluster, so every stored send response predates the
  // restore. There is no need to use `restoredMs` as an upper bound on what to resend.
  const sinceMs =
    Math.min(...changedRestores.map(({ backupMs }) => backupMs)) - CLOCK_SKEW_MARGIN_MS
  await resendSince(tx, me, sinceMs)
  // The restored cluster may reuse seqs that old receipts already cover, so discard those receipts.
  for (const range of await tx.scan('receiptRanges'))
    tx.delete(
      'receiptRanges',
      PRIMARY_KEYS.receiptRanges.map((name) => range[name]),
    )
  for (const chat of await tx.scan('chats')) {
    for (const removal of chat.removals ?? []) removal.isInDoubt ||= removal.removedAtMs >= sinceMs
    // Read marks sent after the backup were lost too, so send them again.
    tx.put('chats', { ...chat, needsReadMark: chat.readPosition !== undefined })
  }
  return true
}

/**
 * Returns the outbox rows that can be sent now. A reply or revision must carry its target's current
 * `messageRef`, so sending in a chat pauses until a resent target has been assigned its new one.
 * Messages also wait for earlier files in the chat to finish uploading.
 */
export async function listSendable(
  tx: ReadTransaction,
  me: string,
  range: KeyRange,
): Promise<OutboxRow[]> {
  const sendableRows: OutboxRow[] = []
  const blockedChats = new Set<string>()
  const uploads = (await tx.scan('transfers', range)).filter(({ type }) => type === 'upload')
  for (const row of await tx.scan('outbox', range)) {
    const { to, localId, relatesTo, statusOf } = row
    if (blockedChats.has(to) || row.waitsFor !== undefined) continue
    await addPosition(tx, row)
    const target = relatesTo && (await findReferenced(tx, to, me, relatesTo))
    const waitsForTarget =
      target && target.localId < localId && (await tx.get('outbox', [to, target.localId]))?.isResend
    const waitsForFile = uploads.some((upload) => upload.chat === to && upload.localId <= localId)
    // Revisions and status queries do not appear as messages in the chat, so they can be sent ahead
    // of a new file that is still uploading. A call cannot wait.
    const canSkipUploads =
      statusOf !== undefined ||
      (relatesTo !== undefined && relatesTo.relation !== Relation.REPLY) ||
      row.isUrgent !== undefined ||
      row.id.startsWith(CALL_SIGNAL_PREFIX)
    if (waitsForTarget || (waitsForFile && row.isResend)) blockedChats.add(to)
    else if (!waitsForFile || canSkipUploads)
      sendableRows.push(
        target?.messageRef && relatesTo
          ? { ...row, relatesTo: { ...relatesTo, messageRef: target.messageRef } }
          : row,
      )
  }
  return sendableRows
}

/** Adds the fields that determine where a message appears, and who must not read it. */
async function addPosition(tx: ReadTransaction, row: OutboxRow): Promise<void> {
  const { to, localId, isResend } = row
  const message = await tx.get('messages', [to, localId])
  if (isResend) row.originalOrder = message?.order?.seq
  if (!isGroup(to)) {
    if (message && !isResend) row.afterOrder = parseOrder(await newestPlaced(tx, to)).seq
    return
  }
  const chat = await getOrCreateChat(tx, to)
  row.lastRemoval ??= intendedGroup(chat, localId)
  // For a resend with its original text, `lastRemoval` covers the removals before that text.
  if (!isResend || row.isRevised || message?.isEdited) row.excluded = excludedMembers(chat)
}

/** Returns the `Send.last_removal` that ties a send to the group for which it was written. */
function intendedGroup(
  { incarnation, recreatedAt = 0 }: ChatRow,
  localId: number,
): Cursor | undefined {
  return incarnation
    ? { incarnation: incarnation - Number(localId <= recreatedAt), seq: 0 }
    : undefined
}

function difference<Restore extends { id: string }>(
  restores: Restore[],
  others: Restore[],
): Restore[] {
  return restores.filter(({ id }) => !others.some((other) => other.id === id))
}

/**
 * Prunes rows that are older than the server's dedup window. A resent message may still be in this
 * device's queue when the window ends, so dedup entries are kept for the window plus the maximum
 * TTL.
 */
async function pruneExpired(
  tx: WriteTransaction,
  { serverTimeMs, dedupWindowMs, ttlMaxMs }: Welcome,
): Promise<void> {
  for (const row of await tx.scan('accepted', { last: [Number(serverTimeMs - dedupWindowMs)] })) {
    tx.delete(
      'accepted',
      PRIMARY_KEYS.accepted.map((name) => row[name]),
    )
  }
  const last = [Number(serverTimeMs - dedupWindowMs - ttlMaxMs)]
  for (const row of await tx.scan('dedup', { last })) {
    tx.delete(
      'dedup',
      PRIMARY_KEYS.dedup.map((name) => row[name]),
    )
  }
}

async function resendSince(tx: WriteTransaction, me: string, sinceMs: number): Promise<void> {
  const acceptedMessages = await tx.scan('accepted', { first: [sinceMs] })
  const deletedIds = new Set<string | undefined>()
  for (const { to, relatesTo } of [...acceptedMessages, ...(await tx.scan('outbox'))]) {
    if (relatesTo?.relation === Relation.DELETION)
      deletedIds.add((await findReferenced(tx, to, me, relatesTo))?.id)
  }
  for (const message of acceptedMessages) {
    const { acceptedAtMs: _, ...row } = message
    const content = await currentContent(tx, me, message)
    // If a message's deletion will also be sent, resend the message first with an empty body. A
    // group rejects a deletion whose target message was lost in the restore.
    if (!content || (content.type === 'deleted' && !deletedIds.has(row.id))) continue
    const relation = row.relatesTo?.relation
    const isRevised = relation === Relation.EDIT || relation === Relation.REACTION
    tx.put('outbox', { ...row, ...encodeBody(content), isResend: true, isRevised })
  }
  for (const row of await tx.scan('outbox')) {
    const { to, localId, kind, relatesTo } = row
    // The restore may also have lost the files of unconfirmed messages, so upload them again.
    if (kind === Kind.FILE)
      tx.put('transfers', { chat: to, localId, type: 'upload', owner: me, relatesTo })
    const chat = await getOrCreateChat(tx, to)
    const { lastRemoval } = chat
    const intended = row.lastRemoval ?? intendedGroup(chat, localId) ?? lastRemoval
    const isRevised = row.isRevised || (await tx.get('messages', [to, localId]))?.isEdited
    if (isRevised && lastRemoval && intended?.incarnation === lastRemoval.incarnation)
      tx.put('outbox', {
        ...row,
        lastRemoval: covers(intended, lastRemoval) ? intended : lastRemoval,
      })
  }
}

/**
 * Returns the current content of an accepted message, or `undefined` if it has expired or if it or
 * its target is no longer on this device.
 */
async function currentContent(
  tx: ReadTransaction,
  me: string,
  { to, localId, id, relatesTo }: AcceptedMessage,
): Promise<Content | undefined> {
  if (!relatesTo || relatesTo.relation === Relation.REPLY) {
    const message = await tx.get('messages', [to, localId])
    return message?.id === id && message.status?.type !== 'expired' ? message.content : undefined
  }
  if (relatesTo.relation === Relation.DELETION) return { type: 'text', text: '' }
  const target = await findReferenced(tx, to, me, relatesTo)
  // The server assigns refs, and must not choose which text is resent.
  const { content, reactions } =
    target && isTarget(target, relatesTo)
      ? await getConfirmed(tx, target)
      : ({} as Partial<MessageRow>)
  if (!content || !('text' in content)) return undefined
  return {
    type: 'text',
    text: relatesTo.relation === Relation.EDIT ? content.text : (reactions?.[me] ?? ''),
  }
}
