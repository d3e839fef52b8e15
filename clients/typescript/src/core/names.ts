/** Detection of users whose names could be confused. */

import { type CachedProfile, isGroup, isServiceAccount, type WriteTransaction } from './store.js'

/**
 * Sets `isNameAmbiguous` on every profile whose name is also used by another contact or service
 * account.
 */
export async function markAmbiguousNames(tx: WriteTransaction): Promise<void> {
  const normalizedName = ({ id, name, contactName }: CachedProfile): string =>
    (contactName || name || (isServiceAccount(id) ? id : ''))
      .normalize('NFKD')
      .toLowerCase()
      .replace(/[^\p{L}\p{N}]/gu, '')
  const profiles = (await tx.scan('profiles')).filter(
    (profile) => !isGroup(profile.id) && normalizedName(profile),
  )
  // A stranger must not be able to make a contact's name ambiguous.
  const isTrusted = ({ id, isContact, isSubscribed }: CachedProfile): boolean =>
    isServiceAccount(id) || Boolean(isContact || isSubscribed)
  const counts = new Map<string, number>()
  for (const key of profiles.filter(isTrusted).map(normalizedName))
    counts.set(key, (counts.get(key) ?? 0) + 1)
  for (const profile of profiles) {
    const isNameAmbiguous = (counts.get(normalizedName(profile)) ?? 0) > Number(isTrusted(profile))
    if (isNameAmbiguous !== Boolean(profile.isNameAmbiguous))
      tx.put('profiles', { ...profile, isNameAmbiguous })
  }
}
