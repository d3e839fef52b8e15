/** Returns the SHA-256 digest of `bytes`. Do not await it inside a transaction. */
export async function sha256(bytes: Uint8Array): Promise<Uint8Array> {
  return new Uint8Array(await crypto.subtle.digest('SHA-256', bytes as BufferSource))
}
