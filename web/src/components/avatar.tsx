import type { ReactNode } from 'react'
import { isGroup, isServiceAccount, type Profile, SYSTEM_CHAT } from 'roost-sdk-js'
import { isOfficial } from '../display_names'
import { strings } from '../i18n'
import { Icon } from './icon'
import { useThumbnailUrl } from './thumbnail_url'

/** Returns a stable hue for a user or group. */
export function hueFor(id: string): number {
  let hash = 0
  for (const character of id) hash = (hash * 31 + (character.codePointAt(0) ?? 0)) % 65_521
  // Spread out the hues of consecutive numbers.
  return (hash * 137) % 360
}

/**
 * An avatar. The service account badge extends beyond the image, so users cannot fake it with a
 * custom photo.
 */
export function Avatar({
  id,
  profile,
  small,
}: {
  id: string
  profile?: Partial<Profile>
  small?: boolean
}): ReactNode {
  const avatarUrl = useThumbnailUrl(profile?.avatar)
  const isGroupChat = isGroup(id)
  const className = `avatar ${isGroupChat ? 'group' : ''} ${small ? 'small' : ''}`
  const initials = getInitials(
    profile?.contactName || profile?.name || (isServiceAccount(id) ? id : ''),
  )
  const icon = id === SYSTEM_CHAT ? 'info' : isGroupChat ? 'people' : 'person'
  return (
    <span className={className} style={{ '--hue': hueFor(id) } as object}>
      <span aria-hidden="true">
        {avatarUrl ? <img src={avatarUrl} alt="" /> : initials || <Icon name={icon} />}
      </span>
      {isOfficial(id, profile) && <Icon name="verified" label={strings.officialAccount} />}
    </span>
  )
}

function getInitials(name: string): string {
  // Skip a leading title such as "Dr.".
  const parts = name
    .replace(/^\p{L}{2,}\.\s+/u, '')
    .split(/\s+/)
    .filter((part) => /^\p{L}/u.test(part))
  const first = parts[0]
  const last = parts.length > 1 ? parts[parts.length - 1] : undefined
  return [first, last]
    .map((part) => [...(part ?? '')][0] ?? '')
    .join('')
    .toLocaleUpperCase()
}
