/** Actions that combine several SDK calls. */

import { isGroup, needsConsent, type Roost } from 'roost-sdk-js'

/**
 * Adds the account's groups to a device that has just signed in. If that fails, each group appears
 * when its next message arrives, as a message request.
 */
export async function syncGroups(roost: Roost): Promise<void> {
  // Read the store first, so that a group joined in the meantime is not marked as left.
  const localGroups = new Set(
    (await roost.getChats())
      .filter(({ id, hasLeft }) => isGroup(id) && !hasLeft)
      .map(({ id }) => id),
  )
  const { groups } = await roost.accounts.listGroups({})
  const joinedGroups = new Set(groups.map(({ group }) => group))
  for (const id of localGroups)
    if (!joinedGroups.has(id)) await roost.updateChat(id, { hasLeft: true })
  for (const { group, isMessageRequest: isPending } of groups) {
    // The element logs in on every page load and should not refetch every group each time.
    if (IS_EMBEDDED && localGroups.has(group)) continue
    const { onlyAdminsPost } = await roost.accounts.getGroup({ group })
    const { lastSortKey, isMessageRequest } = await roost.getChat(group)
    roost.refreshProfile(group)
    const isNew = needsConsent(group) && lastSortKey === undefined && isMessageRequest === undefined
    await roost.updateChat(group, {
      hasLeft: false,
      onlyAdminsPost,
      ...((isNew || !isPending) && { isMessageRequest: isPending }),
    })
  }
}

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
  if (isGroup(chat))
    await roost.accounts.changeGroup({ group: chat, remove: [roost.account?.user ?? ''] })
  else await setBlocked(roost, chat, true)
  await roost.markRead(chat)
  await roost.updateChat(chat, { isArchived: true })
}

export type ProfileChanges =
  { name: string } | { avatar: Uint8Array<ArrayBuffer>; avatarType: string }

/** Changes the user's name or avatar. */
export async function updateOwnProfile(roost: Roost, changes: ProfileChanges): Promise<void> {
  const me = roost.account?.user ?? ''
  // `setProfile` replaces the whole profile, so read the current one first. If the read fails,
  // abort the update.
  const { name, avatar, avatarType, contactsOnly, isUnlisted } = await roost.accounts.getProfile({
    user: me,
  })
  await roost.accounts.setProfile({
    name,
    avatar,
    avatarType,
    contactsOnly,
    isUnlisted,
    ...changes,
  })
  roost.refreshProfile(me)
}
