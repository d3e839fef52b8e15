/** The ids that an app has for its own users and groups, as ids of Roost. See docs/APPS.md; `node/base/src/app_ids.rs` has the same encoding. */

import { sha256 } from '@noble/hashes/sha2.js'
import { bytesToHex } from '@noble/hashes/utils.js'

const APP_USER = 'user.'
const ID_LENGTH_MAX = 64
const APP_ID_BYTES_MAX = 255

export const isAppUser = (id: string): boolean => id.startsWith(APP_USER)

/** The id of Roost for `user:ID` or `group:ID`. Other addresses stay as they are. Throws if the app's id is empty or too long. */
export function roostId(address: string): string {
  const [, kind, id = ''] = /^(user|group):(.*)$/s.exec(address) ?? []
  if (!kind) return address
  const [prefix, bytes] = [kind === 'user' ? APP_USER : 'group.app.', new TextEncoder().encode(id)]
  if (!id || bytes.length > APP_ID_BYTES_MAX) throw new RangeError('an id of the app has 1 to 255 bytes')
  const encoded = prefix + Array.from(bytes, written).join('')
  return encoded.length <= ID_LENGTH_MAX ? encoded : `${prefix}_9${bytesToHex(sha256(bytes)).slice(0, 40)}`
}

/** The id of Roost for the user that a token names. Only the server checks the token. Throws if it names no user. */
export function userOf(token: string): string {
  const payload = atob((token.split('.')[1] ?? '').replaceAll('-', '+').replaceAll('_', '/'))
  const { sub } = JSON.parse(new TextDecoder().decode(Uint8Array.from(payload, (byte) => byte.charCodeAt(0)))) as { sub?: unknown }
  // A larger number is rounded, and could name another user.
  if (typeof sub !== 'string' && !Number.isSafeInteger(sub)) throw new TypeError('the claim `sub` of the token is no text')
  return roostId(`user:${String(sub)}`)
}

/** Returns the app's own id of a user. A hashed one is returned as its hash. */
export function appIdOf(user: string): string {
  const escaped = user.slice(APP_USER.length).replace(/_([a-z])|__?([0-9a-f]{2})/g, (_, letter?: string, hex?: string) => letter?.toUpperCase() ?? `%${hex}`)
  try {
    return decodeURIComponent(escaped)
  } catch {
    return user.slice(APP_USER.length)
  }
}

function written(byte: number): string {
  const letter = String.fromCharCode(byte)
  if (/[a-z0-9.-]/.test(letter)) return letter
  if (/[A-Z]/.test(letter)) return `_${letter.toLowerCase()}`
  return (byte < 0x80 ? '_' : '__') + byte.toString(16).padStart(2, '0')
}
