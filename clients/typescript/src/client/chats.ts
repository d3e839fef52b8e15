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
import { getOrCreateChat } from '../core/messages.js'
import type { Chat } from '../core/store.js'
import type { ClientContext } from './context.js'
import { type ChatView, toChatView } from './views.js'

/** The fields of a chat that an app may change. */
export type ChatPatch = Partial<
  Pick<
    Chat,
    | 'draft'
    | 'isPinned'
    | 'isMuted'
    | 'isArchived'
    | 'isMessageRequest'
    | 'hasLeft'
    | 'onlyAdminsPost'
  >
>

export async function getChats(context: ClientContext): Promise<ChatView[]> {
  const chats = await context.store.read(async (tx) =>
    Promise.all((await tx.scan('chats')).filter(isShown).map((chat) => toChatView(tx, chat))),
  )
  for (const { id, profile } of chats) context.profiles.fetchIfStale(id, profile)
  return chats.sort(
    (a, b) => Number(!!b.isPinned) - Number(!!a.isPinned) || b.timestampMs - a.timestampMs,
  )
}

export async function getChat(context: ClientContext, id: string): Promise<ChatView> {
  const chat = await context.store.read(async (tx) =>
    toChatView(tx, await getOrCreateChat(tx, id, 0)),
  )
  context.profiles.fetchIfStale(id, chat.profile)
  return chat
}

export async function clearChat(
  context: ClientContext,
  chat: string,
  as: Chat['emptiedAs'],
): Promise<void> {
  let upTo = 0
  await context.update([chat], async (tx) => {
    await markCleared(tx, chat, as === 'deleted', Date.now())
    upTo = (await tx.get('chats', chat))?.lastSortKey ?? 0
  })
  for (let isDone = false; !isDone;)
    await context.updateAndSend(chat, async (tx) => {
      isDone = await clearChatStep(tx, chat, upTo)
    })
}

export async function markRead(context: ClientContext, chat: string): Promise<void> {
  // Without this check, a page that calls `markRead` on every change would loop forever.
  if (!(await context.store.read((tx) => tx.get('chats', chat)))?.unread) return
  await context.updateAndSend(chat, async (tx) =>
    tx.put('chats', { ...(await getOrCreateChat(tx, chat, Date.now())), unread: 0 }),
  )
}

export async function updateChat(
  context: ClientContext,
  chat: string,
  patch: ChatPatch,
): Promise<void> {
  const { isPinned: pinned, isMuted: muted, isArchived: archived, ...local } = patch
  const flags = Object.entries({ pinned, muted, archived }).filter(([, it]) => it !== undefined)
  await context.update([chat], async (tx) => {
    const stored = await getOrCreateChat(tx, chat, Date.now())
    if (patch.isMessageRequest === false) await acceptChat(tx, stored, Date.now())
    for (const [name, isSet] of flags as ['pinned' | 'muted' | 'archived', boolean][])
      await changeState(tx, stored, {
        [name]: await flagAfter(tx, stored.state?.[name], isSet, Date.now()),
      })
    tx.put('chats', { ...stored, ...local, isHidden: undefined })
  })
  // Read receipts are withheld until a message request is accepted.
  if (flags.length > 0 || patch.isMessageRequest === false)
    context.broadcast({ type: 'flush', chat })
}

const isShown = ({ isHidden, lastSortKey }: Chat): boolean => !isHidden || lastSortKey !== undefined
