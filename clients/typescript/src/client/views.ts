/** Converts stored rows to the values that the app sees. */

import { toAppAddress } from '../app_ids.js'
import { toListKey } from '../core/derived.js'
import { encryptionOf, isQuoted } from '../core/encryption.js'
import { rankOf } from '../core/fetches.js'
import { excludedMembers, getOrCreateGroup } from '../core/groups.js'
import { isAddress, isGroup, SYSTEM_CHAT } from '../core/ids.js'
import { findReferenced, getOrCreateChat } from '../core/messages.js'
import { isNameAmbiguous } from '../core/names.js'
import { toSortKey } from '../core/order.js'
import {
  type ChatRow,
  type Credentials,
  type Fetch,
  getMetadata,
  type MessageRow,
  type ProfileRow,
  type ReadTransaction,
} from '../core/store.js'
import type { Chat, Group, Message, MessageKey, Profile, Quote } from '../core/types.js'

/**
 * Age at which a read causes another fetch. Contacts announce changes to their profiles, and a
 * group sends notices, so these only make up for lost ones.
 */
const AGE_MAX_MS = { profile: 60 * 60_000, group: 24 * 60 * 60_000 }

/** Returns a name together with the address that vouches for it. */
export const withAddress = (id: string, name: string): string =>
  // The bidi controls keep a right-to-left name from moving ahead of the address.
  `\u200e${toAppAddress(id)} ~\u2068${name}\u2069`

/** The views of one transaction. */
export class Views {
  /** The profiles, groups and avatars that were read, and are missing or outdated. */
  readonly wanted: Pick<Fetch, 'kind' | 'id'>[] = []
  #credentials?: Promise<Credentials | undefined>

  constructor(
    readonly tx: ReadTransaction,
    private readonly nowMs = 0,
  ) {}

  async chat(id: string): Promise<Chat> {
    return this.toChat(await getOrCreateChat(this.tx, id))
  }

  async toChat(row: ChatRow): Promise<Chat> {
    const { id, state, derived } = row
    const localId = derived?.lastLocalId
    return {
      id,
      sortKey: toListKey(row),
      isListed: derived?.sortKey !== undefined,
      profile: await this.profile(id),
      lastMessage: localId === undefined ? undefined : await this.messageAt({ chat: id, localId }),
      timestampMs: row.timestampMs,
      unread: derived?.unread ?? 0,
      draft: row.draft ?? '',
      isPinned: state?.pinned?.isSet ?? false,
      isMuted: state?.muted?.isSet ?? false,
      isArchived: state?.archived?.isSet ?? false,
      isMessageRequest: row.isMessageRequest ?? false,
      addedBy: row.addedBy,
      hasLeft: row.hasLeft ?? false,
      hasSentMessage: row.hasSentMessage ?? false,
      onlyAdminsPost: isGroup(id) && (await this.group(id)).onlyAdminsPost,
      excludedMembers: excludedMembers(row),
      encryption: encryptionOf(await this.#account(), row),
    }
  }

  async group(id: string): Promise<Group> {
    const { fetchedAtMs = 0, ...group } = await getOrCreateGroup(this.tx, id)
    const isOutdated = Math.abs(this.nowMs - fetchedAtMs) > AGE_MAX_MS.group
    if (isOutdated && (await this.tx.get('chats', id))?.hasLeft === false)
      await this.#want('group', id)
    return { ...group, name: (await this.tx.get('profiles', id))?.name ?? '' }
  }

  async profile(id: string): Promise<Profile> {
    return this.toProfile((await this.tx.get('profiles', id)) ?? { id, name: '' })
  }

  async toProfile(row: ProfileRow): Promise<Profile> {
    const { id, name, contactName = '', avatar, avatarId, fetchedAtMs = 0 } = row
    if (!isGroup(id) && Math.abs(this.nowMs - fetchedAtMs) > AGE_MAX_MS.profile)
      await this.#want('profile', id)
    if (avatarId && avatarId !== row.downloadedAvatarId) await this.#want('avatar', id)
    const isAmbiguous = id !== (await this.#user()) && (await isNameAmbiguous(this.tx, row))
    const ownName = isAmbiguous ? withAddress(id, name) : name
    return {
      id,
      name,
      contactName,
      displayName: id === SYSTEM_CHAT ? 'Roost' : contactName || ownName || toAppAddress(id),
      avatar,
      isNameAmbiguous: isAmbiguous,
      lastSeenMs: row.lastSeenMs ?? 0,
      fetchedAtMs,
      isContact: row.isContact ?? false,
      isBlocked: row.isBlocked ?? false,
      isSubscribed: row.isSubscribed ?? false,
      isSubscriber: row.isSubscriber,
      isPendingOut: row.isPendingOut ?? false,
      isPendingIn: row.isPendingIn ?? false,
      contactsOnly: row.contactsOnly ?? false,
      isUnlisted: row.isUnlisted ?? false,
      hasReceivedMessage: row.hasReceivedMessage ?? false,
    }
  }

  async messageAt({ chat, localId }: MessageKey): Promise<Message | undefined> {
    const row = await this.tx.get('messages', [chat, localId])
    return row && this.toMessage(row)
  }

  toMessages(rows: MessageRow[]): Promise<Message[]> {
    return Promise.all(rows.map((row) => this.toMessage(row)))
  }

  async toMessage(row: MessageRow): Promise<Message> {
    const { chat, localId, id, author, isOwn, timestampMs, content, status } = row
    return {
      chat,
      localId,
      sortKey: toSortKey(row),
      id,
      author,
      isOwn,
      timestampMs,
      text: 'text' in content ? content.text : '',
      content,
      status,
      isStatusUnknown: row.isStatusUnknown ?? false,
      notDeliveredTo: row.notDeliveredTo ?? [],
      isEdited: row.isEdited ?? false,
      isUnread: row.isUnread ?? false,
      isImported: row.isImported ?? false,
      isEncrypted: row.isEncrypted ?? false,
      reply: row.reply && (await this.#toQuote(row, row.reply)),
      reactions: row.reactions ?? {},
      messageRef: row.messageRef,
      queuePosition: row.queuePosition,
      sentAtMs: row.sentAtMs,
    }
  }

  async #toQuote(message: MessageRow, reply: NonNullable<MessageRow['reply']>): Promise<Quote> {
    const quoted = await this.#findQuoted(message, reply)
    const {
      content,
      author = reply.author,
      localId = reply.localId,
      messageRef = reply.messageRef,
    } = quoted ?? {}
    return {
      author,
      localId,
      messageRef,
      ...(reply.id !== undefined && { id: reply.id }),
      text: content && 'text' in content ? content.text : '',
      file: content?.type === 'file' ? content.file : undefined,
      isDeleted: localId !== undefined && (!content || content.type === 'deleted'),
    }
  }

  async #findQuoted(
    message: MessageRow,
    { author, localId, messageRef, id }: NonNullable<MessageRow['reply']>,
  ): Promise<MessageRow | undefined> {
    if (localId !== undefined) return this.tx.get('messages', [message.chat, localId])
    const quoted =
      messageRef &&
      (await findReferenced(this.tx, message.chat, await this.#user(), { author, messageRef }))
    // A sender must not be able to quote a message that had not been written yet.
    const isEarlier = quoted && toSortKey(quoted) < toSortKey(message)
    return isEarlier && isQuoted(quoted, { author, id }, message.isEncrypted) ? quoted : undefined
  }

  async #want(kind: Fetch['kind'], id: string): Promise<void> {
    if (isAddress(id) && (await this.tx.get('fetches', [kind, id]))?.rank !== rankOf(kind, true))
      this.wanted.push({ kind, id })
  }

  async #user(): Promise<string> {
    return (await this.#account())?.user ?? ''
  }

  #account(): Promise<Credentials | undefined> {
    this.#credentials ??= getMetadata(this.tx, 'account')
    return this.#credentials
  }
}
