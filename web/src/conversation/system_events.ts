/** Text for system events: group changes, account changes and missing messages. */

import type { Content, MessageView, Roost } from 'roost-sdk-js'
import { displayName } from '../display_names'
import { useQuery } from '../hooks'
import { formatMuteEnd, language, strings } from '../i18n'

export const isSystemEvent = ({ type }: Content): boolean =>
  type === 'group' || type === 'account' || type === 'gap'

/**
 * Whether a group event is made redundant by the next message. A new member or the group's creator
 * first gets an individual notice, and then the more detailed one that is sent to the whole group.
 */
export function isSupersededBy({ content }: MessageView, next: MessageView | undefined): boolean {
  if (content.type !== 'group' || next?.content.type !== 'group') return false
  const { by, added } = next.content.change
  return (
    content.change.added.length > 0 &&
    added.length > 0 &&
    content.change.added.every((user) => user === by || added.includes(user))
  )
}

export function useSystemEventText(message: MessageView): string | undefined {
  return useQuery(`${message.chat} ${message.sortKey}`, (roost) => systemEventText(roost, message))
}

async function systemEventText(roost: Roost, { content }: MessageView): Promise<string> {
  if (content.type === 'gap') return content.isRollback ? strings.rollback : strings.gap
  if (content.type === 'account')
    return strings.accountChanges[content.change.type](content.change.device)
  if (content.type !== 'group') return ''
  const me = roost.account?.user
  const nameOf = async (id: string): Promise<string> =>
    id === me ? strings.you : displayName(id, (await roost.getChat(id)).profile)
  const { by, added, removed, name: title, onlyAdminsPost, muteEndsMs } = content.change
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
  if (onlyAdminsPost !== undefined)
    return onlyAdminsPost ? strings.restrictedPosts(author) : strings.allowedPosts(author)
  return title ? strings.renamedGroup(author, title) : strings.changedGroup(author)
}
