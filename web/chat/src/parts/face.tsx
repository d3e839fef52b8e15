/** Names, pictures and ticks, as they stand in several places. */

import type { ReactNode } from 'react'
import { type ChatEntry, isGroup, isService, type Person, ROOST_CHAT, type Sent } from 'roost-client'
import { isOfficial, nameOf } from '../names'
import { useChat } from '../roost'
import { words } from '../words'
import { useAddress } from './address'
import { Icon } from './icon'

export const useName = (id: string): string => nameOf(id, useChat(id)?.person)

/** A hue that stays with a person. */
export function hueOf(id: string): number {
  let hash = 0
  for (const character of id) hash = (hash * 31 + (character.codePointAt(0) ?? 0)) % 65_521
  // Neighbouring numbers get hues that are far apart.
  return (hash * 137) % 360
}

/** An avatar. The mark of a service reaches beyond the picture, where no user can draw. */
export function Face({ id, person, small }: { id: string; person?: Person; small?: boolean }): ReactNode {
  const picture = useAddress(person?.picture)
  const group = isGroup(id)
  const kind = `face ${group ? 'group' : ''} ${small ? 's' : ''}`
  const initials = initialsOf(person?.name || (isService(id) ? id : ''))
  const icon = id === ROOST_CHAT ? 'info' : group ? 'people' : 'person'
  return (
    <span className={kind} style={{ '--hue': hueOf(id) } as object}>
      <span aria-hidden="true">{picture ? <img src={picture} alt="" /> : initials || <Icon name={icon} />}</span>
      {isOfficial(id, person) && <Icon name="verified" label={words.service} />}
    </span>
  )
}

function initialsOf(name: string): string {
  // A title ends with a dot, and stands first.
  const parts = name.replace(/^\p{L}{2,}\.\s+/u, '').split(/\s+/).filter((part) => /^\p{L}/u.test(part))
  const first = parts[0]
  const last = parts.length > 1 ? parts[parts.length - 1] : undefined
  return [first, last].map((part) => [...(part ?? '')][0] ?? '').join('').toLocaleUpperCase()
}

const TICKS: Record<Sent['is'], { icon: string; kind: string; label: string } | undefined> = {
  queued: { icon: 't-clock', kind: 'clock', label: words.notSentYet },
  accepted: { icon: 't-one', kind: 'one', label: words.safe },
  delivered: { icon: 't-two', kind: '', label: words.delivered },
  read: { icon: 't-read', kind: 'read', label: words.read },
  expired: undefined,
  unknown: undefined,
  refused: undefined,
}

export function Tick({ sent }: { sent: Sent | undefined }): ReactNode {
  const tick = sent && TICKS[sent.is]
  if (!tick) return null
  return (
    <svg className={`tick ${tick.kind}`} role="img" aria-label={tick.label}>
      <use href={`#${tick.icon}`} />
    </svg>
  )
}

/** The chats in which a search term stands, by name or number. */
export function matches(chat: ChatEntry, term: string): boolean {
  const digits = term.replace(/\D/g, '').replace(/^0+/, '')
  const isNumber = digits.length > 2 && !/\p{L}/u.test(term) && chat.id.includes(digits)
  return isNumber || nameOf(chat.id, chat.person).toLocaleLowerCase().includes(term.toLocaleLowerCase())
}
