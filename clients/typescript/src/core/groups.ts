/**
 * Stored groups. A device fetches a group once, and then follows its notices. Each notice sets what
 * it names, so replaying older ones over a newer copy ends in the same state.
 */

import type { Group as WireGroup } from '../gen/roost/accounts/v1/accounts_pb.js'
import {
  type GroupNotice,
  type GroupMember as WireMember,
  GroupRole as WireRole,
} from '../gen/roost/v1/messaging_pb.js'
import { InvalidError } from './errors.js'
import { completeFetch, deferFetch, fetchIfNew, queueFetch, storeAvatarId } from './fetches.js'
import { getOrCreateChat } from './messages.js'
import { covers } from './session.js'
import {
  type ChatRow,
  type Fetch,
  type GroupRow,
  type ReadTransaction,
  updateProfile,
  type WriteTransaction,
} from './store.js'
import type { Content, Cursor, GroupMember, GroupRole } from './types.js'

/** Maximum length of `Send.excluded`. */
const REMOVALS_MAX = 1_024
/** In a larger group, a member's name is fetched when they write, or when the app reads it. */
const NAMED_MEMBERS_MAX = 256
/**
 * Number of times that a group is fetched again to learn whether its invited members have joined.
 */
const INVITATION_CHECKS_MAX = 8

const WIRE_ROLES: Record<GroupRole, WireRole> = {
  member: WireRole.MEMBER,
  admin: WireRole.ADMIN,
  owner: WireRole.OWNER,
}

export function toWireMember({ user, role }: GroupMember): { user: string; role: WireRole } {
  if (!Object.hasOwn(WIRE_ROLES, role)) throw new InvalidError('a role is member, admin or owner')
  return { user, role: WIRE_ROLES[role] }
}

/** Applies a notice to its group and to `chat`, which the caller stores. */
export async function applyGroupNotice(
  tx: WriteTransaction,
  chat: ChatRow,
  notice: GroupNotice,
  me: string,
  changedAtMs: number,
): Promise<void> {
  const { group: id, name, by, added, removed, roles, onlyAdminsPost } = notice
  chat.hasLeft = removed.includes(me) || (chat.hasLeft === true && !added.includes(me))
  const named = new Set([...added, ...removed])
  const removals = [
    ...(chat.removals ?? []).filter(({ user }) => !named.has(user)),
    ...removed
      .filter((user) => user !== by && user !== me)
      .map((user) => ({ user, removedAtMs: changedAtMs })),
  ]
  chat.removals = removals.slice(-REMOVALS_MAX)

  const group = await getOrCreateGroup(tx, id)
  const members = new Map(group.members.map((member) => [member.user, member]))
  for (const user of removed) members.delete(user)
  for (const user of added)
    members.set(user, { role: 'member', ...members.get(user), user, isInvited: false })
  for (const { user, role } of roles.map(toMember)) {
    const member = members.get(user)
    if (member) members.set(user, { ...member, role })
  }
  const muteEndsMs = Number(notice.muteEndsMs ?? group.muteEndsMs)
  tx.put('groups', { ...group, members: [...members.values()], onlyAdminsPost, muteEndsMs })
  if (name) await updateProfile(tx, id, { name })
  if (members.size <= NAMED_MEMBERS_MAX) for (const user of added) await fetchIfNew(tx, user)
  const needsFetch = group.fetchedAtMs === undefined || added.includes(me) || notice.hasNewAvatar
  if (chat.hasLeft) tx.delete('fetches', ['group', id])
  else if (needsFetch || (await tx.get('fetches', ['group', id])))
    await queueFetch(tx, 'group', id, { isOutdated: true })
}

/** Returns what a chat shows for a notice. */
export function toGroupChange(notice: GroupNotice): Content {
  const { name, added, removed, onlyAdminsPost, muteEndsMs, hasNewAvatar } = notice
  return {
    type: 'groupChanged',
    added,
    removed,
    roles: notice.roles.map(toMember),
    hasNewAvatar,
    ...(notice.hasNewName && { name }),
    ...(notice.hasNewPostingRule && { onlyAdminsPost }),
    ...(muteEndsMs !== undefined && { muteEndsMs: Number(muteEndsMs) }),
  }
}

/**
 * Stores the server's copy of a group. If a notice has arrived since `fetch` began, the copy may be
 * older than the stored one, and is used only if there is none.
 */
export async function storeGroup(
  tx: WriteTransaction,
  wire: WireGroup,
  fetch: Fetch | undefined,
  nowMs: number,
): Promise<void> {
  const { group: id, name, onlyAdminsPost, avatarId } = wire
  const members = wire.members.map(toMember)
  const isCurrent = fetch && (await tx.get('fetches', ['group', id]))?.token === fetch.token
  if (!isCurrent && (await tx.get('groups', id))?.fetchedAtMs !== undefined) return
  // No notice reports an invitation that has failed.
  if (fetch && members.some(({ isInvited }) => isInvited) && fetch.attempts < INVITATION_CHECKS_MAX)
    await deferFetch(tx, fetch, nowMs)
  else if (fetch) await completeFetch(tx, fetch)
  const muteEndsMs = Number(wire.muteEndsMs)
  tx.put('groups', { id, members, onlyAdminsPost, muteEndsMs, fetchedAtMs: nowMs })
  await updateProfile(tx, id, { name })
  await storeAvatarId(tx, id, avatarId)
  if (members.length <= NAMED_MEMBERS_MAX)
    for (const { user, isInvited } of members) if (!isInvited) await fetchIfNew(tx, user)
}

/** Records that the user belongs to a group, which this device may not have seen them join. */
export async function storeMembership(
  tx: WriteTransaction,
  { group: id, name, isMessageRequest }: WireGroup,
  nowMs: number,
): Promise<void> {
  const chat = await getOrCreateChat(tx, id)
  // An acceptance does not extend to a later invitation.
  const isAccepted = chat.isMessageRequest === false && !chat.hasLeft
  tx.put('chats', {
    ...chat,
    timestampMs: chat.timestampMs || nowMs,
    isMessageRequest: isMessageRequest && !isAccepted,
    hasLeft: false,
  })
  if (name) await updateProfile(tx, id, { name })
  await queueFetch(tx, 'group', id, { isOutdated: true })
}

/** Records a change that has removed a member, and returns `chat`, which the caller stores. */
export function recordLastRemoval(chat: ChatRow, change: Cursor): ChatRow {
  if (!chat.lastRemoval || covers(change, chat.lastRemoval)) chat.lastRemoval = change
  return chat
}

/** Returns the removed members whom a restore may have brought back. */
export const excludedMembers = ({ removals = [] }: ChatRow): string[] =>
  removals.filter(({ isInDoubt }) => isInDoubt).map(({ user }) => user)

export async function getOrCreateGroup(tx: ReadTransaction, id: string): Promise<GroupRow> {
  return (await tx.get('groups', id)) ?? { id, members: [], onlyAdminsPost: false, muteEndsMs: 0 }
}

export function toMember({ user, role, isInvited }: WireMember): GroupMember {
  const name = role === WireRole.OWNER ? 'owner' : role === WireRole.ADMIN ? 'admin' : 'member'
  return { user, role: name, isInvited }
}
