/** Display names for users and groups. */

import {
  type CachedProfile,
  type ChatView,
  isAppUser,
  isGroup,
  isServiceAccount,
  SYSTEM_CHAT,
  toAppId,
} from 'roost-sdk-js'
import { strings } from './i18n'

export const isDirectChat = (id: string): boolean => !isGroup(id) && id !== SYSTEM_CHAT

/**
 * Returns the display name of a user, group or service account. Anyone can choose any name, so
 * non-contacts and users with ambiguous names are shown as their number or id, followed by a tilde
 * and their name.
 */
export function displayName(id: string, profile: CachedProfile | undefined): string {
  if (id === SYSTEM_CHAT) return 'Roost'
  if (isGroup(id)) return profile?.name || strings.unnamedGroup
  if (profile?.contactName) return profile.contactName
  if (!profile?.name) return userLabel(id)
  // The bidi isolate keeps a right-to-left name from moving ahead of the number.
  return canShowNameAlone(id, profile)
    ? profile.name
    : `\u200e${userLabel(id)} ~\u2068${profile.name}\u2069`
}

/**
 * Returns the name to use in a sentence: a contact's first name, a stranger's number, or a group's
 * full name.
 */
export function shortName(id: string, profile: CachedProfile | undefined): string {
  if (!isDirectChat(id) || isServiceAccount(id) || profile?.contactName)
    return displayName(id, profile)
  if (!profile?.name || !canShowNameAlone(id, profile)) return userLabel(id)
  // Skip titles such as "Dr.".
  return profile.name.split(/\s+/).find((part) => /^\p{L}.*[^.]$/u.test(part)) ?? profile.name
}

export const isTrusted = (id: string, profile: CachedProfile | undefined): boolean =>
  isServiceAccount(id) || Boolean(profile?.isContact || profile?.isSubscribed)

/**
 * Whether a name mixes Latin letters with Cyrillic or Greek ones, which can look identical (Unicode
 * TS #39, section 5).
 */
const mixesScripts = (name: string): boolean =>
  /\p{sc=Latin}/u.test(name) && /[\p{sc=Cyrillic}\p{sc=Greek}]/u.test(name)

/**
 * Whether this is a service account that is known to exist. The id alone does not prove that,
 * because a link can open a chat with any id.
 */
export const isOfficial = (id: string, profile: CachedProfile | undefined): boolean =>
  isServiceAccount(id) && Boolean(profile?.name || profile?.hasReceivedMessage)

function canShowNameAlone(id: string, profile: CachedProfile): boolean {
  const isReserved = [strings.you.toLowerCase(), 'roost'].includes(
    profile.name.normalize('NFKD').toLowerCase().replace(/\P{L}/gu, ''),
  )
  return (
    isServiceAccount(id) ||
    (isTrusted(id, profile) &&
      !profile.isNameAmbiguous &&
      !isReserved &&
      !mixesScripts(profile.name))
  )
}

/** Returns a user's phone number or application user id. */
export const fullUserLabel = (id: string): string =>
  isAppUser(id) ? `#${toAppId(id)}` : formatPhoneNumber(id)

/** Shortens a long generated id, such as a UUID, to leave space for the name. */
function userLabel(id: string): string {
  const label = fullUserLabel(id)
  return isAppUser(id) && label.length > 20 && !label.includes('@') ? `#…${label.slice(-8)}` : label
}

/** Splits a phone number into groups. A country code has one, two or three digits (ITU-T E.164). */
const PHONE_NUMBER =
  /^(\+(?:[17]|2[07]|3[0-469]|4[013-9]|5[1-8]|6[0-6]|8[1246]|9[0-58]|\d{3}))(\d{3})(\d+)$/

/**
 * Formats a phone number in groups of digits. Returns an empty string for application users, whose
 * ids are not meant for display.
 */
export const formatPhoneNumber = (number: string): string =>
  isAppUser(number) ? '' : number.replace(PHONE_NUMBER, '$1 $2 $3')

/** Returns a recognizable device name for this browser. */
export function browserName(): string {
  const agent = navigator.userAgent
  const browser =
    ['Firefox', 'Edg', 'Chrome', 'Safari'].find((name) => agent.includes(name)) ?? 'Browser'
  const system = ['Android', 'iPhone', 'iPad', 'Windows', 'Mac', 'Linux'].find((name) =>
    agent.includes(name),
  )
  return [browser.replace('Edg', 'Edge'), system].filter(Boolean).join('-')
}

/** Whether a chat's name or phone number matches a search query. */
export function matchesQuery(chat: Pick<ChatView, 'id' | 'profile'>, query: string): boolean {
  const digits = query.replace(/\D/g, '').replace(/^0+/, '')
  const matchesNumber = digits.length > 2 && !/\p{L}/u.test(query) && chat.id.includes(digits)
  return (
    matchesNumber ||
    displayName(chat.id, chat.profile).toLocaleLowerCase().includes(query.toLocaleLowerCase())
  )
}
