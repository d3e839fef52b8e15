/** News that no person has written, in words: about a group, about the account, and about messages that are missing. */

import type { Content, MessageEntry, Roost } from 'roost-client'
import { nameOf } from '../names'
import { useStored } from '../roost'
import { language, words } from '../words'

export const isEvent = ({ is }: Content): boolean => is === 'change' || is === 'account' || is === 'gap'

/** A new member gets a notice of its own before the one for the whole group, which says more. So does the founder. */
export function isRepeatedBy({ content }: MessageEntry, next: MessageEntry | undefined): boolean {
  if (content.is !== 'change' || next?.content.is !== 'change') return false
  const { by, added } = next.content.change
  return content.change.added.length > 0 && added.length > 0 && content.change.added.every((user) => user === by || added.includes(user))
}

export function useEventText(message: MessageEntry): string | undefined {
  return useStored(`${message.chat} ${message.order}`, (roost) => eventText(roost, message))
}

async function eventText(roost: Roost, { content }: MessageEntry): Promise<string> {
  if (content.is === 'gap') return content.isLoss ? words.loss : words.gap
  if (content.is === 'account') return words.accountChanges[content.change.is](content.change.device)
  if (content.is !== 'change') return ''
  const me = roost.account?.user
  const name = async (id: string): Promise<string> => (id === me ? words.you : nameOf(id, (await roost.chat(id)).person))
  const { by, added, removed, name: title, onlyAdminsPost } = content.change
  const author = await name(by)
  // This user stands first.
  const list = async (ids: string[]): Promise<string> =>
    new Intl.ListFormat(language).format(await Promise.all(ids.toSorted((a, b) => Number(b === me) - Number(a === me)).map(name)))
  const others = added.filter((id) => id !== by)
  if (removed.length === 1 && removed[0] === by) return words.left(author)
  if (removed.length > 0) return words.removed(author, await list(removed))
  if (others.length > 0) return words.added(author, await list(others))
  if (added.length > 0) return words.joined(author)
  if (onlyAdminsPost !== undefined) return onlyAdminsPost ? words.restrictedPosts(author) : words.allowedPosts(author)
  return title ? words.named(author, title) : words.changedGroup(author)
}
