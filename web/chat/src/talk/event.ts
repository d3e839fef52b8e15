/** News that no person has written, in words: about a group, about the account, and about messages that are missing. */

import type { Content, MessageEntry, Roost } from 'roost-client'
import { nameOf } from '../names'
import { useStored } from '../roost'
import { words } from '../words'

export const isEvent = ({ is }: Content): boolean => is === 'change' || is === 'account' || is === 'gap'

export function useEventText(message: MessageEntry): string | undefined {
  return useStored(`${message.chat} ${message.order}`, (roost) => eventText(roost, message))
}

async function eventText(roost: Roost, { content }: MessageEntry): Promise<string> {
  if (content.is === 'gap') return words.gap
  if (content.is === 'account') return words.accountChanges[content.change.is](content.change.device)
  if (content.is !== 'change') return ''
  const name = async (id: string): Promise<string> =>
    id === roost.account?.user ? words.you : nameOf(id, (await roost.chat(id)).person)
  const { by, added, removed, name: title } = content.change
  const author = await name(by)
  const list = async (ids: string[]): Promise<string> => (await Promise.all(ids.map(name))).join(', ')
  const others = added.filter((id) => id !== by)
  if (removed.length === 1 && removed[0] === by) return words.left(author)
  if (removed.length > 0) return words.removed(author, await list(removed))
  if (others.length > 0) return words.added(author, await list(others))
  if (added.length > 0) return words.joined(author)
  return title ? words.named(author, title) : words.changedGroup(author)
}
