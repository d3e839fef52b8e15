/** Text for system events: changes to groups, keys and the account, and missing messages. */

import { type Content, type Message, type Roost, SYSTEM_CHAT } from 'roost-sdk-js'
import { displayName } from '../display_names'
import { affectsProfiles, useQuery } from '../hooks'
import { formatMuteEnd, language, strings } from '../i18n'

export const isSystemEvent = ({ type }: Content): boolean =>
  type === 'groupChanged' || type === 'accountChanged' || type === 'keysChanged' || type === 'gap'

/**
 * Whether a group event is made redundant by the next message. A new member or the group's creator
 * first gets an individual notice, and then the more detailed one that is sent to the whole group.
 */
export function isSupersededBy({ content }: Message, next: Message | undefined): boolean {
  if (content.type !== 'groupChanged' || next?.content.type !== 'groupChanged') return false
  const { added } = next.content
  return (
    content.added.length > 0 &&
    added.length > 0 &&
    content.added.every((user) => user === next.author || added.includes(user))
  )
}

/**
 * Whether a new member's announcement repeats the notice above it. Only such a position is certain
 * to be seen, because the server chooses where its notices appear.
 */
export function repeatsNotice(messages: Message[], index: number): boolean {
  const isNewMember = ({ content }: Message) =>
    content.type === 'keysChanged' && content.change === 'newMember'
  const message = messages[index]
  if (!message || !isNewMember(message)) return false
  const { content, author } = messages.findLast((it, i) => i < index && !isNewMember(it)) ?? message
  return (
    content.type === 'groupChanged' &&
    content.muteEndsMs === undefined &&
    content.removed.length === 0 &&
    content.added.includes(message.author) &&
    (author !== message.author || content.added.length === 1)
  )
}

export function useSystemEventText(message: Message): string | undefined {
  return useQuery(
    `${message.chat} ${message.localId}`,
    (roost) => systemEventText(roost, message),
    affectsProfiles(usersIn(message)),
  )
}

const usersIn = ({ author, content }: Message): string[] =>
  content.type === 'groupChanged'
    ? [author, ...content.added, ...content.removed, ...content.roles.map(({ user }) => user)]
    : [author]

async function systemEventText(
  roost: Roost,
  { author: by, chat, content }: Message,
): Promise<string> {
  if (content.type === 'keysChanged' && chat === SYSTEM_CHAT) return strings.ownNewDevice
  if (content.type === 'gap') return content.isRollback ? strings.rollback : strings.gap
  if (content.type === 'accountChanged')
    return strings.accountChanges[content.change](content.device)
  const me = roost.account?.user
  const nameOf = async (id: string): Promise<string> =>
    id === me ? strings.you : displayName(id, await roost.getCachedProfile(id))
  if (content.type === 'keysChanged') return strings.keyChanges[content.change](await nameOf(by))
  if (content.type !== 'groupChanged') return ''
  const { added, removed, name: title, onlyAdminsPost, muteEndsMs } = content
  if (muteEndsMs === 0) return strings.unmutedByModerator
  if (muteEndsMs) return strings.mutedByModerator(formatMuteEnd(muteEndsMs))
  const author = await nameOf(by)
  // List this user first.
  const listNames = async (ids: string[]): Promise<string> =>
    new Intl.ListFormat(language).format(
      await Promise.all(ids.toSorted((a, b) => Number(b === me) - Number(a === me)).map(nameOf)),
    )
  const others = added.filter((id) => id !== by)
  if (removed.length === 1 && removed[0] === by) return strings.left(author)
  if (removed.length > 0) return strings.removed(author, await listNames(removed))
  if (others.length > 0) return strings.added(author, await listNames(others))
  if (added.length > 0) return strings.joined(author)
  const [member] = content.roles
  if (member) return strings.changedRole[member.role](author, await nameOf(member.user))
  if (content.hasNewAvatar) return strings.changedGroupPhoto(author)
  if (onlyAdminsPost !== undefined)
    return onlyAdminsPost ? strings.restrictedPosts(author) : strings.allowedPosts(author)
  return title ? strings.renamedGroup(author, title) : strings.changedGroup(author)
}
