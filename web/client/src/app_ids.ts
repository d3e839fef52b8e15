/** The ids that an app has for its own users and groups, as ids of Roost. See docs/APPS.md; `node/src/app_ids.rs` has the same encoding. */

const APP_USER = 'user.'
const ID_LENGTH_MAX = 64

export const isAppUser = (id: string): boolean => id.startsWith(APP_USER)

/** The id of Roost for `user:ID` or `group:ID`. Other addresses stay as they are. Throws if the app's id is empty or too long. */
export function roostId(address: string): string {
  const [, kind, id = ''] = /^(user|group):(.*)$/s.exec(address) ?? []
  if (!kind) return address
  const encoded = (kind === 'user' ? APP_USER : 'group.app.') + Array.from(new TextEncoder().encode(id), written).join('')
  if (!id || encoded.length > ID_LENGTH_MAX) throw new RangeError('an id of the app is empty or too long')
  return encoded
}

/** The id of Roost for the user that a token names. Only the server checks the token. Throws if it names no user. */
export function userOf(token: string): string {
  const payload = atob((token.split('.')[1] ?? '').replaceAll('-', '+').replaceAll('_', '/'))
  const { sub } = JSON.parse(new TextDecoder().decode(Uint8Array.from(payload, (byte) => byte.charCodeAt(0)))) as { sub?: unknown }
  // A larger number is rounded, and could name another user.
  if (typeof sub !== 'string' && !Number.isSafeInteger(sub)) throw new TypeError('the claim `sub` of the token is no text')
  return roostId(`user:${String(sub)}`)
}

function written(byte: number): string {
  const letter = String.fromCharCode(byte)
  if (/[a-z0-9.-]/.test(letter)) return letter
  if (/[A-Z]/.test(letter)) return `_${letter.toLowerCase()}`
  return (byte < 0x80 ? '_' : '__') + byte.toString(16).padStart(2, '0')
}
