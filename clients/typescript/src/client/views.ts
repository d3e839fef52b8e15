/** Chats and messages as they are displayed: joined with their profiles and quoted messages. */

import { getText, isImage, mediaKind } from '../core/body.js'
import { findReferenced } from '../core/messages.js'
import {
  type CachedProfile,
  type Chat,
  getMetadata,
  type Message,
  type ReadTransaction,
} from '../core/store.js'

/** A chat with the profile and last message that a chat list displays. */
export interface ChatView extends Chat {
  /** The cached profile of the user or group, once it has been fetched. */
  profile?: CachedProfile
  lastMessage?: MessageView
}

/** A stored message. For a reply, includes the current content of the quoted message. */
export interface MessageView extends Message {
  reply?: Message['reply'] & {
    text: string
    thumbnail?: Uint8Array
    isDeleted?: boolean
    isVoice?: boolean
  }
}

export async function toChatView(tx: ReadTransaction, chat: Chat): Promise<ChatView> {
  const last =
    chat.lastSortKey === undefined
      ? undefined
      : await tx.get('messages', [chat.id, chat.lastSortKey])
  return {
    ...chat,
    profile: await tx.get('profiles', chat.id),
    lastMessage: last && (await withQuote(tx, last)),
  }
}

export const withQuotes = (tx: ReadTransaction, messages: Message[]): Promise<MessageView[]> =>
  Promise.all(messages.map((message) => withQuote(tx, message)))

export async function withQuote(
  tx: ReadTransaction,
  { reply, ...message }: Message,
): Promise<MessageView> {
  if (!reply) return message
  const quoted = await findQuoted(tx, message, reply)
  const { content, author = reply.author, sortKey = reply.sortKey } = quoted ?? {}
  const isDeleted = sortKey !== undefined && (!content || content.type === 'deleted')
  const isVoice = content?.type === 'file' && mediaKind(content.file) === 'voice'
  const thumbnail =
    content?.type === 'file' && isImage(content.file) ? content.file.thumbnail : undefined
  return {
    ...message,
    reply: {
      author,
      sortKey,
      text: content ? getText(content) : '',
      thumbnail,
      isDeleted,
      ...(isVoice && { isVoice }),
    },
  }
}

async function findQuoted(
  tx: ReadTransaction,
  message: Message,
  { author, sortKey, messageRef }: NonNullable<Message['reply']>,
): Promise<Message | undefined> {
  if (sortKey !== undefined) return tx.get('messages', [message.chat, sortKey])
  const me = (await getMetadata(tx, 'account'))?.user ?? ''
  const quoted = messageRef && (await findReferenced(tx, message.chat, me, { author, messageRef }))
  // A sender must not be able to quote a message that had not been written yet.
  return quoted && quoted.sortKey < message.sortKey ? quoted : undefined
}
