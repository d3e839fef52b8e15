/** Detection of names that could be mistaken for somebody else's. */

import { isGroup, isServiceAccount } from './ids.js'
import type { KeyRange, ProfileRow, ReadTransaction } from './store.js'

/** Names under which an app shows the user and the system chat. */
const RESERVED_NAMES = ['you', 'roost']

/**
 * Returns the folded name of a contact or service account. A stranger has none, so that they cannot
 * make a contact's name ambiguous.
 */
export function toTrustedName(profile: ProfileRow): string | undefined {
  const { id, name, contactName, isContact, isSubscribed } = profile
  if (isGroup(id) || !(isServiceAccount(id) || isContact || isSubscribed)) return undefined
  return (contactName || name || (isServiceAccount(id) ? id : ''))
    .normalize('NFKD')
    .toLowerCase()
    .replace(/[^\p{L}\p{N}]/gu, '')
}

/** Whether another user's name must not be shown without their address. */
export async function isNameAmbiguous(tx: ReadTransaction, profile: ProfileRow): Promise<boolean> {
  const { id, name, contactName, trustedName } = profile
  if (!name || contactName || isGroup(id) || isServiceAccount(id)) return false
  if (trustedName === undefined || RESERVED_NAMES.includes(trustedName)) return true
  // Latin letters can look the same as Cyrillic or Greek ones (Unicode TS #39, section 5).
  if (/\p{sc=Latin}/u.test(name) && /[\p{sc=Cyrillic}\p{sc=Greek}]/u.test(name)) return true
  return trustedName !== '' && (await tx.count('profiles', sameName(trustedName))) > 1
}

/** Returns the range of the profiles that have a trusted name. */
export function sameName(trustedName: string): KeyRange {
  return { index: 'trustedNames', first: [trustedName], last: [trustedName] }
}
