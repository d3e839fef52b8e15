/**
 * Maps an application's own user and group ids to Roost ids. See docs/build/app-integration.md;
 * `proto/api/src/app_ids.rs` implements the same encoding.
 */

import { sha256 } from '@noble/hashes/sha2.js'
import { bytesToHex } from '@noble/hashes/utils.js'
import { InvalidError } from './core/errors.js'

const APP_USER_PREFIX = 'user.'
const ID_LENGTH_MAX = 64
const APP_ID_BYTES_MAX = 255

/** Whether a Roost id belongs to one of your application's users. */
export const isAppUser = (id: string): boolean => id.startsWith(APP_USER_PREFIX)

/**
 * Converts `user:ID` or `group:ID` to a Roost id. Any other address is returned unchanged.
 *
 * @throws `InvalidError` if `ID` is empty or longer than 255 bytes.
 */
export function toRoostId(address: string): string {
  const [, kind, id = ''] = /^(user|group):(.*)$/s.exec(address) ?? []
  if (!kind) return address
  const [prefix, bytes] = [
    kind === 'user' ? APP_USER_PREFIX : 'group.app.',
    new TextEncoder().encode(id),
  ]
  if (!id || bytes.length > APP_ID_BYTES_MAX)
    throw new InvalidError('an application id must be 1 to 255 bytes long')
  const encoded = prefix + Array.from(bytes, escapeByte).join('')
  return encoded.length <= ID_LENGTH_MAX
    ? encoded
    : `${prefix}_9${bytesToHex(sha256(bytes)).slice(0, 40)}`
}

/**
 * Returns the Roost id of a JWT's subject. The signature is not verified; only the server does
 * that.
 *
 * @throws `InvalidError` if the token is malformed or its `sub` claim is not a valid application
 *   id.
 */
export function userIdFromToken(token: string): string {
  const sub = subjectOf(token)
  // An unsafe integer would be rounded and could identify another user.
  if (typeof sub !== 'string' && !Number.isSafeInteger(sub))
    throw new InvalidError('the `sub` claim must be a string or a safe integer')
  return toRoostId(`user:${String(sub)}`)
}

/**
 * Converts a Roost user id back to the application's id. An id that was too long to encode was
 * hashed and cannot be recovered, so the hash is returned instead.
 */
export function toAppId(user: string): string {
  const escaped = user
    .slice(APP_USER_PREFIX.length)
    .replace(
      /_([a-z])|__?([0-9a-f]{2})/g,
      (_, letter?: string, hex?: string) => letter?.toUpperCase() ?? `%${hex}`,
    )
  try {
    return decodeURIComponent(escaped)
  } catch {
    return user.slice(APP_USER_PREFIX.length)
  }
}

/** Reverses `toRoostId`. An id that was too long to encode was hashed, and stays unchanged. */
export function toAppAddress(id: string): string {
  const [, user, group] = /^(?:user\.(.+)|group\.app\.(.+))$/.exec(id) ?? []
  if (!user && !group) return id
  const address = `${user ? 'user' : 'group'}:${toAppId(APP_USER_PREFIX + (user ?? group))}`
  // An administrator can create an account whose name merely looks encoded.
  return toRoostId(address) === id ? address : id
}

function subjectOf(token: string): unknown {
  try {
    const payload = atob((token.split('.')[1] ?? '').replaceAll('-', '+').replaceAll('_', '/'))
    const bytes = Uint8Array.from(payload, (byte) => byte.charCodeAt(0))
    return JSON.parse(new TextDecoder().decode(bytes)).sub
  } catch {
    throw new InvalidError('the token is malformed')
  }
}

function escapeByte(byte: number): string {
  const char = String.fromCharCode(byte)
  if (/[a-z0-9.-]/.test(char)) return char
  if (/[A-Z]/.test(char)) return `_${char.toLowerCase()}`
  return (byte < 0x80 ? '_' : '__') + byte.toString(16).padStart(2, '0')
}
