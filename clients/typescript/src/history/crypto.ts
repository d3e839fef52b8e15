/** Key agreement and encryption for history archives, as specified in docs/build/history.md. */

import { base64Encode } from '@bufbuild/protobuf/wire'
import type { KeyPair } from '../core/history_rows.js'

const CURVE = { name: 'ECDH', namedCurve: 'P-256' }
const KEY_BYTES = 32
const NONCE_BYTES = 12
const DIGITS = 6
/** The iteration count that OWASP recommends for PBKDF2-HMAC-SHA-256. */
const PBKDF2_ITERATIONS = 600_000

const utf8 = (text: string) => new TextEncoder().encode(text)
const buffer = (bytes: Uint8Array) => bytes as Uint8Array<ArrayBuffer>
const importSecret = (secret: Uint8Array, algorithm: string, usage: KeyUsage) =>
  crypto.subtle.importKey('raw', buffer(secret), algorithm, false, [usage])

export const randomBytes = (length: number) => crypto.getRandomValues(new Uint8Array(length))

export async function generateKeyPair(): Promise<KeyPair> {
  const { publicKey, privateKey } = await crypto.subtle.generateKey(CURVE, true, ['deriveBits'])
  return {
    publicKey: new Uint8Array(await crypto.subtle.exportKey('raw', publicKey)),
    privateKey: new Uint8Array(await crypto.subtle.exportKey('pkcs8', privateKey)),
  }
}

/** Returns the base64url-encoded SHA-256 of a public key. */
export async function fingerprint(publicKey: Uint8Array): Promise<string> {
  const digest = await crypto.subtle.digest('SHA-256', buffer(publicKey))
  return base64Encode(new Uint8Array(digest), 'url')
}

/**
 * Derives the transfer key and the digits that the user compares, with ECDH and HKDF (RFC 5869).
 * Returns `undefined` if `peerKey` is not a point on the curve.
 */
export async function agree(
  { privateKey }: KeyPair,
  peerKey: Uint8Array,
  context: string,
): Promise<{ key: Uint8Array; digits: string } | undefined> {
  const { subtle } = crypto
  const peer = await subtle
    .importKey('raw', buffer(peerKey), CURVE, true, [])
    .catch(() => undefined)
  if (!peer) return undefined
  const own = await subtle.importKey('pkcs8', buffer(privateKey), CURVE, false, ['deriveBits'])
  const shared = await subtle.deriveBits({ name: 'ECDH', public: peer }, own, 8 * KEY_BYTES)
  const output = await subtle.deriveBits(
    { name: 'HKDF', hash: 'SHA-256', salt: utf8('roost history v1'), info: utf8(context) },
    await importSecret(new Uint8Array(shared), 'HKDF', 'deriveBits'),
    8 * (KEY_BYTES + Uint32Array.BYTES_PER_ELEMENT),
  )
  const number = new DataView(output).getUint32(KEY_BYTES) % 10 ** DIGITS
  return {
    key: new Uint8Array(output.slice(0, KEY_BYTES)),
    digits: String(number).padStart(DIGITS, '0'),
  }
}

/** Derives the key of an archive file with PBKDF2 (RFC 8018). */
export async function keyFromPassphrase(passphrase: string, salt: Uint8Array): Promise<Uint8Array> {
  const key = await crypto.subtle.deriveBits(
    { name: 'PBKDF2', hash: 'SHA-256', salt: buffer(salt), iterations: PBKDF2_ITERATIONS },
    await importSecret(utf8(passphrase.normalize('NFKC')), 'PBKDF2', 'deriveBits'),
    8 * KEY_BYTES,
  )
  return new Uint8Array(key)
}

/**
 * Encrypts with AES-256-GCM and returns the nonce, ciphertext and tag. `label` is authenticated but
 * not included, so without a plaintext the result is a proof that the holder of `key` said `label`.
 */
export async function seal(
  key: Uint8Array,
  label: string,
  plaintext: Uint8Array = new Uint8Array(),
): Promise<Uint8Array<ArrayBuffer>> {
  // The nonce is random because a part that is rebuilt after an interruption may have changed.
  const iv = randomBytes(NONCE_BYTES)
  const ciphertext = await crypto.subtle.encrypt(
    { name: 'AES-GCM', iv, additionalData: utf8(label) },
    await importSecret(key, 'AES-GCM', 'encrypt'),
    buffer(plaintext),
  )
  const sealed = new Uint8Array(NONCE_BYTES + ciphertext.byteLength)
  sealed.set(iv)
  sealed.set(new Uint8Array(ciphertext), NONCE_BYTES)
  return sealed
}

/** Reverses {@link seal}. Returns `undefined` if there is no key or authentication fails. */
export async function unseal(
  key: Uint8Array | undefined,
  label: string,
  sealed: Uint8Array,
): Promise<Uint8Array | undefined> {
  if (!key) return undefined
  const plaintext = crypto.subtle.decrypt(
    { name: 'AES-GCM', iv: buffer(sealed.subarray(0, NONCE_BYTES)), additionalData: utf8(label) },
    await importSecret(key, 'AES-GCM', 'decrypt'),
    buffer(sealed.subarray(NONCE_BYTES)),
  )
  return plaintext.then(
    (bytes) => new Uint8Array(bytes),
    () => undefined,
  )
}
