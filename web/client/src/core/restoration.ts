/**
 * Sends again what a cluster has lost when it was restored from a backup.
 *
 * Messages keep their ids and sending times, so the server recognizes those that the backup has, and receivers recognize the others.
 * A body is made from the chat as it is now: a text that was edited or deleted is never sent again.
 */

import { Kind, Relation, type Welcome } from '../gen/roost/v1/messaging_pb.js'
import { bodyOf } from './body.js'
import { referred } from './chats.js'
import { moveCursor } from './inbox.js'
import { fromWire } from './session.js'
import { type Acceptance, type Content, keep, KEYS, type Queued, type Range, type Reader, value, type Writer } from './store.js'

/** Messages that were accepted this long before a backup are sent again, too, because clocks differ. */
const MARGIN_MS = 300_000

/** Handles the restorations that are new to this device, and returns whether there are any. */
export async function takeWelcome(rows: Writer, me: string, welcome: Welcome): Promise<boolean> {
  // A restore may have brought the device back.
  rows.delete('values', 'isRemoved')
  await forgetOld(rows, welcome)
  if (welcome.rewindTo) await moveCursor(rows, await value(rows, 'cursor'), fromWire(welcome.rewindTo))
  const known = (await value(rows, 'restores')) ?? []
  const current = welcome.restorations.map(({ id, backupMs }) => ({ id: String(id), backupMs: Number(backupMs) }))
  // A known restore is missing if a later one has gone back to a backup from before it.
  const changed = [...without(current, known), ...without(known, current)]
  if (changed.length === 0) return false
  keep(rows, 'restores', current)
  // Its seq may be of the history that was lost.
  rows.delete('values', 'formerCursor')
  // This is the first session with the restored cluster, so `restoredMs` is not needed: every answer so far is of the old one.
  await repeatSince(rows, me, Math.min(...changed.map(({ backupMs }) => backupMs)) - MARGIN_MS)
  // New messages may get lower seqs than the old cluster's receipts cover.
  for (const mark of await rows.scan('marks')) rows.delete('marks', KEYS.marks.map((name) => mark[name]))
  // The backup also lacks the later read marks.
  for (const chat of await rows.scan('chats')) rows.put('chats', { ...chat, isReadTo: undefined })
  return true
}

/**
 * The messages of the outbox that can be sent now. A reference names the newest place of its message. So a chat stops at a reference
 * to a message that has no new place yet. It also stops at a file that is being uploaded.
 */
export async function sendable(rows: Reader, me: string, range: Range): Promise<Queued[]> {
  const ready: Queued[] = []
  const stopped = new Set<string>()
  const uploads = (await rows.scan('transfers', range)).filter(({ is }) => is === 'upload')
  for (const queued of await rows.scan('outbox', range)) {
    const { to, order, about, statusOf } = queued
    if (stopped.has(to)) continue
    const target = about && (await referred(rows, to, me, about))
    const isEarly = target && target.order < order && (await rows.get('outbox', [to, target.order]))?.isRepeated
    const waitsForFile = uploads.some((upload) => upload.chat === to && upload.order <= order)
    // A deletion or a question has no position in the chat, so it need not wait for a new file.
    const isRevision = statusOf !== undefined || (about !== undefined && about.relation !== Relation.REPLY)
    if (isEarly || (waitsForFile && queued.isRepeated)) stopped.add(to)
    else if (!waitsForFile || isRevision) ready.push(target?.place && about ? { ...queued, about: { ...about, place: target.place } } : queued)
  }
  return ready
}

function without<Restore extends { id: string }>(restores: Restore[], others: Restore[]): Restore[] {
  return restores.filter(({ id }) => !others.some((other) => other.id === id))
}

/** The server takes an id only within its window. A message that was sent again may then wait in this device's queue. */
async function forgetOld(rows: Writer, { serverTimeMs, dedupWindowMs, ttlMaxMs }: Welcome): Promise<void> {
  for (const row of await rows.scan('acceptances', { last: [Number(serverTimeMs - dedupWindowMs)] })) {
    rows.delete('acceptances', KEYS.acceptances.map((name) => row[name]))
  }
  for (const row of await rows.scan('origins', { last: [Number(serverTimeMs - dedupWindowMs - ttlMaxMs)] })) {
    rows.delete('origins', KEYS.origins.map((name) => row[name]))
  }
}

async function repeatSince(rows: Writer, me: string, sinceMs: number): Promise<void> {
  const accepted = await rows.scan('acceptances', { first: [sinceMs] })
  const deleted = new Set<string | undefined>()
  for (const { to, about } of [...accepted, ...(await rows.scan('outbox'))]) {
    if (about?.relation === Relation.DELETION) deleted.add((await referred(rows, to, me, about))?.id)
  }
  for (const acceptance of accepted) {
    const { atMs: _, ...queued } = acceptance
    const content = await contentNow(rows, me, acceptance)
    // A deleted message is sent without its text if its deletion follows: a group refuses the deletion of a place that it has lost.
    if (!content || (content.is === 'deleted' && !deleted.has(queued.id))) continue
    rows.put('outbox', { ...queued, ...bodyOf(content), isRepeated: true })
  }
  // A message without an answer may have lost its file, too.
  for (const { to, order, kind, about } of await rows.scan('outbox')) {
    if (kind === Kind.FILE) rows.put('transfers', { chat: to, order, is: 'upload', owner: me, about })
  }
}

/** What an accepted message says now. Nothing if it has expired, or if it or the message that it changes is gone from this device. */
async function contentNow(rows: Reader, me: string, { to, order, id, about }: Acceptance): Promise<Content | undefined> {
  if (!about || about.relation === Relation.REPLY) {
    const message = await rows.get('messages', [to, order])
    return message?.id === id && message.sent?.is !== 'expired' ? message.content : undefined
  }
  if (about.relation === Relation.DELETION) return { is: 'text', text: '' }
  const { content, reactions } = (await referred(rows, to, me, about)) ?? {}
  if (!content || !('text' in content)) return undefined
  return { is: 'text', text: about.relation === Relation.EDIT ? content.text : (reactions?.[me] ?? '') }
}
