/** How people and groups are called. */

import { appIdOf, isAppUser, isGroup, isService, type Person, ROOST_CHAT } from 'roost-client'
import { words } from './words'

export const isPerson = (id: string): boolean => !isGroup(id) && id !== ROOST_CHAT

/**
 * Returns the name of a person, group or service. Anybody can choose any name, so somebody who is not a contact, or whose name is
 * ambiguous, is shown with their number or id first, and their name after a tilde.
 */
export function nameOf(id: string, person: Person | undefined): string {
  if (id === ROOST_CHAT) return 'Roost'
  if (isGroup(id)) return person?.name || words.unnamedGroup
  if (!person?.name) return addressOf(id)
  // The isolate keeps a name in another direction from moving ahead of the number.
  return isKnownByName(id, person) ? person.name : `\u200e${addressOf(id)} ~\u2068${person.name}\u2069`
}

/** How a sentence names a chat: the first name of a contact, the number of a stranger, or the whole name of a group. */
export function shortNameOf(id: string, person: Person | undefined): string {
  if (!isPerson(id) || isService(id)) return nameOf(id, person)
  if (!person?.name || !isKnownByName(id, person)) return addressOf(id)
  // Titles end with a dot.
  return person.name.split(/\s+/).find((part) => /^\p{L}.*[^.]$/u.test(part)) ?? person.name
}

export const isTrusted = (id: string, person: Person | undefined): boolean => isService(id) || Boolean(person?.isContact || person?.sees)

/** Cyrillic and Greek letters can pose as Latin ones (Unicode TS #39, section 5). */
const mixesScripts = (name: string): boolean => /\p{sc=Latin}/u.test(name) && /[\p{sc=Cyrillic}\p{sc=Greek}]/u.test(name)

/** Whether this is a service account that exists. A link can open a chat with any id. */
export const isOfficial = (id: string, person: Person | undefined): boolean => isService(id) && Boolean(person?.name || person?.hasSent)

function isKnownByName(id: string, person: Person): boolean {
  const isReserved = [words.you.toLowerCase(), 'roost'].includes(person.name.normalize('NFKD').toLowerCase().replace(/\P{L}/gu, ''))
  return isService(id) || (isTrusted(id, person) && !person.isNameShared && !isReserved && !mixesScripts(person.name))
}

/** Returns what identifies a person: a phone number, or the id of an app's user. */
export const fullAddressOf = (id: string): string => (isAppUser(id) ? `#${appIdOf(id)}` : spaced(id))

/** Of a long generated id, such as a UUID, only the end is shown, so that the name has room. */
function addressOf(id: string): string {
  const full = fullAddressOf(id)
  return isAppUser(id) && full.length > 20 && !full.includes('@') ? `#…${full.slice(-8)}` : full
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
