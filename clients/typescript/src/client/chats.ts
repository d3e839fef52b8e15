/**
 * The chat list and the state of each chat. The methods of `Roost` with the same names document the
 * behavior.
 */

import {
  acceptChat,
  changeState,
  clearChatStep,
  flagAfter,
  markCleared,
} from '../core/chat_state.js'
import { InvalidError } from '../core/errors.js'
import { isAddress, SYSTEM_CHAT } from '../core/ids.js'
import { getOrCreateChat } from '../core/messages.js'
import { END } from '../core/order.js'
import type { KeyRange } from '../core/store.js'
import type { Chat, ChatPatch } from '../core/types.js'
import * as unread from '../core/unread.js'
import type { ClientContext } from './context.js'

export function getChats(
  context: ClientContext,
  limit: number,
  after = '',
  isArchived?: boolean,
): Promise<Chat[]> {
  const folder = isArchived === undefined ? [] : [Number(isArchived)]
  const index = isArchived === undefined ? 'chatList' : 'chatFolders'
  // No id contains a space, so this is the lowest key above `after`.
  const range: KeyRange = { index, first: [...folder, `${after} `], last: [...folder, END], limit }
  return context.view(async (views) => {
    const rows = await views.tx.scan('chats', range)
    return Promise.all(rows.map((row) => views.toChat(row)))
  })
}

export async function emptyChat(
  context: ClientContext,
  chat: string,
  isDeletion: boolean,
): Promise<void> {
  checkChat(chat)
  const upTo = await context.update(chat, async (tx) => {
    await markCleared(tx, chat, isDeletion, Date.now())
    return (await tx.get('chats', chat))?.localIdMax ?? 0
  })
  for (let isDone = false; !isDone;)
    isDone = await context.update(chat, (tx) => clearChatStep(tx, chat, upTo))
}

export async function markRead(context: ClientContext, id: string): Promise<void> {
  await context.update(id, async (tx) => {
    const chat = await tx.get('chats', id)
    // Without this check, a page that calls `markRead` on every change would loop forever.
    if (!chat?.derived?.unread) return
    await unread.markRead(tx, chat)
    tx.put('chats', chat)
  })
}

export async function updateChat(
  context: ClientContext,
  id: string,
  patch: ChatPatch,
): Promise<void> {
  checkChat(id)
  const { isPinned: pinned, isMuted: muted, isArchived: archived, draft, isMessageRequest } = patch
  const flags = Object.entries({ pinned, muted, archived }).filter(([, it]) => it !== undefined)
  // A draft, which changes with every key, must not end the backoff of a reconnection.
  const hasWork = flags.length > 0 || isMessageRequest === false
  await context.update(hasWork ? id : undefined, async (tx) => {
    const chat = await getOrCreateChat(tx, id)
    if (isMessageRequest === false) await acceptChat(tx, chat, Date.now())
    for (const [name, isSet] of flags as ['pinned' | 'muted' | 'archived', boolean][])
      await changeState(tx, chat, {
        [name]: await flagAfter(tx, chat.state?.[name], isSet, Date.now()),
      })
    if (draft) chat.timestampMs ||= Date.now()
    tx.put('chats', {
      ...chat,
      draft: draft ?? chat.draft,
      isMessageRequest: isMessageRequest ?? chat.isMessageRequest,
    })
  })
}

function checkChat(id: string): void {
  if (!isAddress(id) && id !== SYSTEM_CHAT)
    throw new InvalidError('the chat is not the id of a user or group')
}
