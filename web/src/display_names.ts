/** Display names for users and groups. */

import {
  isAppUser,
  isGroup,
  isServiceAccount,
  type Profile,
  SYSTEM_CHAT,
  toAppId,
} from 'roost-sdk-js'
import { strings } from './i18n'

export const isDirectChat = (id: string): boolean => !isGroup(id) && id !== SYSTEM_CHAT

/**
 * Returns the SDK's display name, with a formatted number or id in place of the raw address. Anyone
 * can choose any name, so an ambiguous one follows the number and a tilde.
 */
export function displayName(id: string, profile: Profile | undefined): string {
  if (id === SYSTEM_CHAT) return 'Roost'
  if (isGroup(id)) return profile?.name || strings.unnamedGroup
  if (profile?.contactName) return profile.contactName
  if (!profile?.name) return userLabel(id)
  // The bidi isolate keeps a right-to-left name from moving ahead of the number.
  return isAmbiguous(profile) ? `\u200e${userLabel(id)} ~\u2068${profile.name}\u2069` : profile.name
}

/**
 * Returns the name to use in a sentence: a contact's first name, a stranger's number, or a group's
 * full name.
 */
export function shortName(id: string, profile: Profile | undefined): string {
  if (!isDirectChat(id) || isServiceAccount(id) || profile?.contactName)
    return displayName(id, profile)
  if (!profile?.name || isAmbiguous(profile)) return userLabel(id)
  // Skip titles such as "Dr.".
  return profile.name.split(/\s+/).find((part) => /^\p{L}.*[^.]$/u.test(part)) ?? profile.name
}

export const isTrusted = (id: string, profile: Profile | undefined): boolean =>
  isServiceAccount(id) || Boolean(profile?.isContact || profile?.isSubscribed)

/**
 * Whether this is a service account that is known to exist. The id alone does not prove that,
 * because a link can open a chat with any id.
 */
export const isOfficial = (id: string, profile: Partial<Profile> | undefined): boolean =>
  isServiceAccount(id) && Boolean(profile?.name || profile?.hasReceivedMessage)

/** The SDK reserves only the English word that stands for this user. */
const isAmbiguous = ({ name, isNameAmbiguous }: Profile): boolean =>
  isNameAmbiguous ||
  name.normalize('NFKD').toLowerCase().replace(/\P{L}/gu, '') === strings.you.toLowerCase()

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
export function matchesQuery(profile: Profile, query: string): boolean {
  const digits = query.replace(/\D/g, '').replace(/^0+/, '')
  const matchesNumber = digits.length > 2 && !/\p{L}/u.test(query) && profile.id.includes(digits)
  return (
    matchesNumber ||
    displayName(profile.id, profile).toLocaleLowerCase().includes(query.toLocaleLowerCase())
  )
}
