/** The entry point of the code that is loaded together with the WebAssembly module. */

import { decrypting } from './files.js'
import { KeyRequests } from './key_requests.js'
import { Keyring } from './keyring.js'
import { Module } from './module.js'

export type Encryptor = Awaited<ReturnType<typeof load>>

/** Compiles the module. The classes are returned so that the rest of the SDK need not import them. */
export async function load(bytes: BufferSource) {
  const module = await Module.compile(bytes)
  return { module, createKeyring: () => new Keyring(module), KeyRequests, decrypting }
}
