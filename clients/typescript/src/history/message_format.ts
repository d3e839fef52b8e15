/** Conversion between stored messages and their form in an archive. */

import { create, type MessageInitShape } from '@bufbuild/protobuf'
import { toContent, toCustomMessage, toFileMessage } from '../core/body.js'
import { type Body, isEmoji, validateCustom, validateFile } from '../core/content.js'
import { toMember, toWireMember } from '../core/groups.js'
import { toOrder } from '../core/order.js'
import { RECEIPT_TYPES } from '../core/receipts.js'
import { fromWire, toWire } from '../core/session.js'
import type { MessageRow, ReadTransaction } from '../core/store.js'
import type { Content, Cursor, DeliveryStatus } from '../core/types.js'
import {
  type Message as ArchivedMessage,
  MessageSchema,
} from '../gen/roost/history/v1/history_pb.js'
import { Relation, Status } from '../gen/roost/v1/messaging_pb.js'

const STATUSES: Partial<Record<DeliveryStatus['type'], Status>> = {
  accepted: Status.ACCEPTED,
  delivered: Status.DELIVERED,
  read: Status.READ,
  expired: Status.EXPIRED,
}

/**
 * Returns the archived form of a message, without file content. Returns `undefined` for a message
 * that the server has not accepted, because two devices must never send the same message.
 */
export async function toArchived(
  tx: ReadTransaction,
  message: MessageRow,
): Promise<ArchivedMessage | undefined> {
  const { id, author, chat, reply, status, queuePosition, isEdited, reactions } = message
  const messageRef = message.messageRef ?? message.noticeRef
  if (!messageRef || !message.order) return undefined
  // An archive lacks the id with which an encrypted reply checks its target.
  const uncheckedRef = reply?.id === undefined ? reply?.messageRef : undefined
  const quotedRef =
    reply?.localId === undefined
      ? uncheckedRef
      : (await tx.get('messages', [chat, reply.localId]))?.messageRef
  return create(MessageSchema, {
    id,
    author,
    timestampMs: BigInt(message.timestampMs),
    order: BigInt(message.order.seq),
    isUnread: message.isUnread,
    sentAtMs: BigInt(message.sentAtMs ?? 0),
    versions: mapValues(message.versions ?? {}, ({ seq, sentAtMs }) => ({
      seq: BigInt(seq),
      sentAtMs: BigInt(sentAtMs),
    })),
    messageRef: toWire(messageRef),
    queuePosition: queuePosition && toWire(queuePosition),
    content: toArchivedContent(message.content),
    status: status && STATUSES[status.type],
    isStatusUnknown: message.isStatusUnknown,
    notDeliveredTo: message.notDeliveredTo,
    isEdited,
    isEncrypted: message.isEncrypted,
    reactions,
    reply: reply && {
      relation: Relation.REPLY,
      author: reply.author,
      messageRef: quotedRef && toWire(quotedRef),
    },
  })
}

/** Returns the stored form of an archived message. It has no local id yet. */
export function fromArchived(
  archived: ArchivedMessage,
  messageRef: Cursor,
  chat: string,
  me: string,
): MessageRow {
  const { id, author, reply, queuePosition, notDeliveredTo } = archived
  const content = fromArchivedContent(archived)
  const message: MessageRow = {
    chat,
    localId: 0,
    order: toOrder(chat, messageRef, archived.order),
    id,
    author,
    isOwn: author === me && content.type !== 'groupChanged',
    timestampMs: Math.min(Number(archived.timestampMs), Date.now()),
    content,
    isImported: true,
  }
  if (queuePosition) message.queuePosition = fromWire(queuePosition)
  if (content.type === 'groupChanged') return { ...message, noticeRef: messageRef }
  message.messageRef = messageRef
  if (message.isOwn) message.status = { type: RECEIPT_TYPES[archived.status] ?? 'accepted' }
  if (archived.isStatusUnknown) message.isStatusUnknown = true
  if (notDeliveredTo.length > 0) message.notDeliveredTo = notDeliveredTo
  if (archived.isEncrypted) message.isEncrypted = true
  if (archived.isEdited) message.isEdited = true
  if (archived.sentAtMs) message.sentAtMs = Number(archived.sentAtMs)
  if (Object.keys(archived.versions).length > 0)
    message.versions = mapValues(archived.versions, ({ seq, sentAtMs }) => ({
      seq: Number(seq),
      sentAtMs: Number(sentAtMs),
    }))
  if (reply)
    message.reply = {
      author: reply.author,
      messageRef: reply.messageRef && fromWire(reply.messageRef),
    }
  const reactions = Object.entries(archived.reactions).filter(([, emoji]) => isEmoji(emoji))
  if (reactions.length > 0) message.reactions = Object.fromEntries(reactions)
  return message
}

function toArchivedContent(content: Content): MessageInitShape<typeof MessageSchema>['content'] {
  switch (content.type) {
    case 'text':
      return { case: 'text', value: content.text }
    case 'file':
      return { case: 'file', value: toFileMessage(content) }
    case 'custom':
      return { case: 'custom', value: toCustomMessage(content) }
    case 'deleted':
      return { case: 'deleted', value: { isByOwner: content.isBySelf } }
    case 'groupChanged': {
      const endsMs = content.muteEndsMs
      const muteEndsMs = endsMs === undefined ? undefined : BigInt(endsMs)
      const roles = content.roles.map(toWireMember)
      return { case: 'groupChange', value: { ...content, muteEndsMs, roles } }
    }
    case 'redacted':
    case 'unsupported':
    case 'undecryptable':
    case 'keysChanged':
    case 'gap':
    case 'accountChanged':
      return { case: undefined }
  }
}

function fromArchivedContent({ content, isEncrypted }: ArchivedMessage): Content {
  switch (content.case) {
    case 'text':
      return { type: 'text', text: content.value }
    case 'file':
      return validated(() => ({ type: 'file', file: validateFile(content.value) }))
    case 'custom':
      return validated(() => ({ type: 'custom', custom: validateCustom(content.value) }))
    case 'deleted':
      return { type: 'deleted', isBySelf: content.value.isByOwner }
    case 'groupChange': {
      const { name, onlyAdminsPost, muteEndsMs, added, removed, hasNewAvatar } = content.value
      const roles = content.value.roles.map(toMember)
      const mute = muteEndsMs === undefined ? {} : { muteEndsMs: Number(muteEndsMs) }
      return {
        type: 'groupChanged',
        name,
        onlyAdminsPost,
        added,
        removed,
        roles,
        hasNewAvatar,
        ...mute,
      }
    }
    case undefined:
      return { type: isEncrypted ? 'undecryptable' : 'unsupported' }
  }
}

function validated(validate: () => Body): Content {
  try {
    return toContent(validate()) ?? { type: 'unsupported' }
  } catch {
    return { type: 'unsupported' }
  }
}

function mapValues<A, B>(record: Record<string, A>, map: (value: A) => B): Record<string, B> {
  return Object.fromEntries(Object.entries(record).map(([key, value]) => [key, map(value)]))
}
