/** How people and groups are called. */

import { isAppUser, isGroup, type Person, ROOST_CHAT } from 'roost-client'
import { words } from './words'

export const isPerson = (id: string): boolean => !isGroup(id) && id !== ROOST_CHAT

/** What people call a person or group: its name, or the number. */
export function nameOf(id: string, person: Person | undefined): string {
  if (id === ROOST_CHAT) return 'Roost'
  if (isAppUser(id)) return person?.name || (person ? words.noName : '…')
  return person?.name || (isGroup(id) ? words.newGroup : spaced(id))
}

/** How a sentence names a chat: the first name of a person, or the whole name of a group. */
export function shortNameOf(id: string, person: Person | undefined): string {
  const name = nameOf(id, person)
  // Titles end with a dot.
  const first = name.split(/\s+/).find((part) => /^\p{L}.*[^.]$/u.test(part))
  return isGroup(id) || !person?.name ? name : (first ?? name)
}

/** A country code has one, two or three digits (ITU-T E.164). */
const NUMBER = /^(\+(?:[17]|2[07]|3[0-469]|4[013-9]|5[1-8]|6[0-6]|8[1246]|9[0-58]|\d{3}))(\d{3})(\d+)$/

/** A phone number in groups, as people read it. The users of an app have none, and their ids are not for people. */
export const spaced = (number: string): string => (isAppUser(number) ? '' : number.replace(NUMBER, '$1 $2 $3'))

/** A name by which people know this browser again. */
export function browserName(): string {
  const agent = navigator.userAgent
  const browser = ['Firefox', 'Edg', 'Chrome', 'Safari'].find((name) => agent.includes(name)) ?? 'Browser'
  const system = ['Android', 'iPhone', 'iPad', 'Windows', 'Mac', 'Linux'].find((name) => agent.includes(name))
  return [browser.replace('Edg', 'Edge'), system].filter(Boolean).join('-')
}
