/**
 * The parts of end-to-end encryption that need no keys. `../encryption/` has the others, and is
 * loaded only for encrypted accounts and files.
 */

import type { Envelope, UserKeys } from '../gen/roost/v1/messaging_pb.js'
import { ENCRYPTED_GROUP_PREFIX, isGroup, SYSTEM_CHAT } from './ids.js'
import {
  type ChatRow,
  type Credentials,
  getMetadata,
  type MessageRow,
  type RelatesTo,
  setMetadata,
  type WriteTransaction,
} from './store.js'
import type { Cursor, Encryption } from './types.js'

/** The server's limit on the length of `Ack.unreadable`. */
const UNREADABLE_RANGES_MAX = 128

/** The operations that queue entries need; see `Keyring` in `../encryption/keyring.ts`. */
export interface EntryKeyring {
  decrypt(
    tx: WriteTransaction,
    chat: string,
    envelope: Envelope,
  ): Promise<{ plaintext: Envelope; targetId: string } | undefined>
  applyOwnKeys(tx: WriteTransaction, keys: UserKeys, seq: number): Promise<void>
  applyMembers(tx: WriteTransaction, group: string, members?: string[]): Promise<void>
}

/** Whether a chat's messages pass through the keyring. */
export const canEncrypt = (account: Credentials | undefined, chat: string): boolean =>
  account?.isEncrypted === true &&
  chat !== SYSTEM_CHAT &&
  (!isGroup(chat) || chat.startsWith(ENCRYPTED_GROUP_PREFIX))

export const encryptionOf = (account: Credentials | undefined, chat: ChatRow): Encryption =>
  canEncrypt(account, chat.id) ? (chat.encryption ?? (isGroup(chat.id) ? 'on' : 'unknown')) : 'off'

/** Whether a message is the one that an encrypted reference names. The server assigns refs. */
export const isTarget = (message: MessageRow, { author, id }: Pick<RelatesTo, 'author' | 'id'>) =>
  id === undefined || (message.id === id && message.author === author)

/** Like `isTarget`, for a reply. The server can give plaintext any id. */
export const isQuoted = (
  message: MessageRow,
  reply: Pick<RelatesTo, 'author' | 'id'>,
  isReplyEncrypted = false,
) => isTarget(message, reply) && (message.isEncrypted || !isReplyEncrypted)

/** Whether a message was encrypted, and this device could read it. */
export const isAuthentic = ({
  content,
  isEncrypted,
}: Pick<MessageRow, 'content' | 'isEncrypted'>) => isEncrypted && content.type !== 'undecryptable'

/** Returns a placeholder with the content of a readable copy, and any other message unchanged. */
export function fillPlaceholder(stored: MessageRow, copy: Partial<MessageRow>): MessageRow {
  const { content, reply, isEdited, isEncrypted } = copy
  return stored.content.type === 'undecryptable' && isEncrypted && content && 'text' in content
    ? { ...stored, content, reply, isEdited }
    : stored
}

/**
 * Records an entry for `Ack.unreadable`. Beyond its limit, the last range grows, which at worst
 * reports a readable message as not delivered.
 */
export async function recordUnreadable(tx: WriteTransaction, position: Cursor): Promise<void> {
  const ranges = (await getMetadata(tx, 'unreadable')) ?? []
  const isAdjacent = ranges.at(-1)?.last.seq === position.seq - 1
  const extended = isAdjacent || ranges.length >= UNREADABLE_RANGES_MAX ? ranges.pop() : undefined
  setMetadata(tx, 'unreadable', [
    ...ranges,
    { first: extended?.first ?? position.seq, last: position },
  ])
}

/** Forgets the unreadable entries that a committed cursor covers, and those after `rewoundSeq`. */
export async function confirmUnreadable(
  tx: WriteTransaction,
  committed: Cursor,
  rewoundSeq = Infinity,
): Promise<void> {
  const ranges = (await getMetadata(tx, 'unreadable')) ?? []
  const kept = ranges.filter(
    ({ first, last }) =>
      last.incarnation === committed.incarnation && last.seq > committed.seq && first <= rewoundSeq,
  )
  if (kept.length < ranges.length) setMetadata(tx, 'unreadable', kept)
}
