/**
 * Applies reactions, edits and deletions to stored messages.
 *
 * A stored message is its *confirmed* state with the user's unanswered revisions on top. Every
 * change to the confirmed state goes through `rebase`, so a rejected revision leaves no trace.
 */

import { getTextEncoding } from '@bufbuild/protobuf/wire'
import { Relation } from '../gen/roost/v1/messaging_pb.js'
import { isEmoji } from './content.js'
import { isTarget } from './encryption.js'
import { isGroup } from './ids.js'
import {
  getMetadata,
  type MessageRow,
  type OutboxRow,
  type ReadTransaction,
  type Revision,
  type Version,
  type WriteTransaction,
} from './store.js'
import { deleteFile, maybeAutoDownload } from './transfer_state.js'

/** `Revision.by` for a deletion by the app's backend in a direct chat. No user has this id. */
export const MODERATOR = '#moderator'

/** Minimum size of the range of seqs that the server skips after a recovery or restore. */
export const JUMP_SEQS_MIN = 2 ** 31

/**
 * Returns a message with a revision applied, unless that is not allowed or is older than the one it
 * would replace.
 */
export function revise(
  original: MessageRow,
  { relation, by, text, version, target }: Revision,
  me: string,
): MessageRow {
  const { content, author, chat, versions } = original
  if (content.type === 'deleted') return original
  // In a group, the server checks that the sender is the author or an admin.
  if (relation === Relation.DELETION && (by === author || by === MODERATOR || isGroup(chat))) {
    const deleted = { type: 'deleted', isBySelf: by === me } as const
    return { ...original, content: deleted, reactions: undefined, reply: undefined }
  }
  // The server could have written a revision that is not encrypted.
  if (target?.id === undefined ? original.isEncrypted : !isTarget(original, target)) return original
  const key = relation === Relation.REACTION ? by : ''
  const last = versions?.[key]
  // A response, an archive and the copies from other devices can overtake each other.
  if (version && last && !isNewer(original, version, last)) return original
  const message = version ? { ...original, versions: { ...versions, [key]: version } } : original
  if (relation === Relation.REACTION && isEmoji(text)) {
    const { [by]: _, ...others } = message.reactions ?? {}
    return { ...message, reactions: text ? { ...others, [by]: text } : others }
  }
  if (relation !== Relation.EDIT || by !== author) return original
  return {
    ...message,
    content: content.type === 'file' ? { ...content, text } : { type: 'text', text },
    isEdited: true,
  }
}

/**
 * Applies a revision that the server has accepted, or none, to the confirmed state of a message.
 * Then applies the revisions that are in the outbox again.
 *
 * @param answered A row that has just been deleted from the outbox.
 */
export async function rebase(
  tx: WriteTransaction,
  chatId: string,
  localId: number,
  revision: Revision | undefined,
  answered?: OutboxRow,
): Promise<void> {
  const stored = await tx.get('messages', [chatId, localId])
  if (!stored) return
  const me = (await getMetadata(tx, 'account'))?.user ?? ''
  const rows = await pendingRevisions(tx, stored)
  const isFirst = answered?.original && answered.localId < (rows[0]?.localId ?? Infinity)
  const confirmed = revert(stored, isFirst ? answered : rows[0])
  let message = revision ? revise(confirmed, revision, me) : confirmed
  if (message.content.type === 'deleted') {
    await deleteFile(tx, confirmed)
    message = { ...message, isUnread: false }
  }
  for (const row of rows) {
    tx.put('outbox', { ...row, original: message })
    message = revise(message, toRevision(row, me), me)
  }
  tx.put('messages', message)
  const chat = stored.content.type === 'deleted' && (await tx.get('chats', chatId))
  if (chat) await maybeAutoDownload(tx, chat, message)
}

/** Returns a message without the revisions that are in the outbox. */
export async function getConfirmed(tx: ReadTransaction, message: MessageRow): Promise<MessageRow> {
  return revert(message, (await pendingRevisions(tx, message))[0])
}

/** Deletes a message's file, and the text that its pending revisions keep for a rollback. */
export async function forgetOriginals(tx: WriteTransaction, message: MessageRow): Promise<void> {
  const rows = await pendingRevisions(tx, message)
  for (const { original: _, ...row } of rows) tx.put('outbox', row)
  await deleteFile(tx, revert(message, rows[0]))
}

/** Returns the revision in an outbox row. `seq` is set if the server has accepted it. */
export function toRevision(row: OutboxRow, by: string, seq?: number): Revision {
  return {
    relation: row.relatesTo?.relation ?? Relation.UNSPECIFIED,
    by,
    target: row.relatesTo,
    text: getTextEncoding().decodeUtf8(row.body),
    version: seq === undefined ? undefined : { seq, sentAtMs: row.sentAtMs ?? 0 },
  }
}

function isNewer({ chat, isEncrypted }: MessageRow, version: Version, last: Version): boolean {
  // A group's seqs on different sides of a restore are not comparable, and only the times of
  // encrypted revisions are authentic.
  const isComparable = !isGroup(chat) || Math.abs(version.seq - last.seq) < JUMP_SEQS_MIN
  return (isComparable && !isEncrypted) || version.sentAtMs === last.sentAtMs
    ? version.seq > last.seq
    : version.sentAtMs > last.sentAtMs
}

async function pendingRevisions(
  tx: ReadTransaction,
  { chat, localId }: MessageRow,
): Promise<OutboxRow[]> {
  const rows = await tx.scan('outbox', { first: [chat, localId], last: [chat, Infinity] })
  return rows.filter(({ original }) => original?.localId === localId)
}

/** Returns `message` with the fields that revisions change as they were before `row`. */
export function revert(message: MessageRow, row: OutboxRow | undefined): MessageRow {
  if (!row?.original) return message
  const { content, isEdited, reply, reactions } = row.original
  const current = message.content
  // The state of a file's download is not part of a revision.
  const isFile = current.type === 'file' && content.type === 'file'
  return {
    ...message,
    content: isFile ? { ...current, text: content.text } : content,
    isEdited,
    reply,
    reactions,
  }
}
