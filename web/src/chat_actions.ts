/** Actions that combine several SDK calls. */

import { isGroup, type Roost } from 'roost-sdk-js'

/**
 * Blocks or unblocks a user. Blocking also declines the user's pending group invitations. Declining
 * a message request archives its chat, so unblocking unarchives it.
 */
export async function setBlocked(roost: Roost, user: string, isBlocked: boolean): Promise<void> {
  await roost.setBlocked(user, isBlocked)
  if (isBlocked) {
    for (const { id, isMessageRequest, hasLeft, addedBy } of await roost.getChats())
      if (isMessageRequest && !hasLeft && addedBy === user) await declineRequest(roost, id)
  } else if ((await roost.getChat(user)).isArchived) {
    await roost.updateChat(user, { isArchived: false })
  }
}

/**
 * Leaves the group or blocks the user, and archives the chat. The chat stays marked as a message
 * request, so that read receipts are not sent.
 */
export async function declineRequest(roost: Roost, chat: string): Promise<void> {
  if (isGroup(chat)) await roost.changeGroup(chat, { remove: [roost.account?.user ?? ''] })
  else await setBlocked(roost, chat, true)
  await roost.markRead(chat)
  await roost.updateChat(chat, { isArchived: true })
}
