/** Transfers of encrypted files. The store holds only their plaintext. */

import { Code } from '../gen/roost/v1/messaging_pb.js'
import { TransferError } from '../media_client.js'
import { CHUNK_BYTES, type Module, SEALED_CHUNK_BYTES } from './module.js'

/** Downloads some bytes of a file from `offset` on. The file has `sizeBytes` on the server. */
export type Download = (offset: number, sizeBytes: number) => Promise<Uint8Array>

/**
 * Wraps the download of an encrypted file, so that it returns plaintext. Each call must continue
 * where the previous one has ended.
 */
export function decrypting(module: Module, key: Uint8Array, download: Download): Download {
  let pending = new Uint8Array()
  return async (offset, sizeBytes) => {
    const tagBytes = SEALED_CHUNK_BYTES - CHUNK_BYTES
    const sealedSize = sizeBytes + tagBytes * Math.ceil(sizeBytes / CHUNK_BYTES)
    const first = Math.floor(offset / CHUNK_BYTES)
    const start = first * SEALED_CHUNK_BYTES
    const lengthAt = (index: number) =>
      Math.min(SEALED_CHUNK_BYTES, sealedSize - index * SEALED_CHUNK_BYTES)
    while (pending.length < lengthAt(first))
      pending = await concat([pending, await download(start + pending.length, sealedSize)])
    const chunks: Uint8Array[] = []
    for (let index = first; lengthAt(index) > 0 && pending.length >= lengthAt(index); index++) {
      const chunk = module.openChunk(key, sizeBytes, index, pending.subarray(0, lengthAt(index)))
      // A file that does not match its message counts as missing.
      if (chunk.length === 0) throw new TransferError(Code.NOT_FOUND)
      chunks.push(chunk)
      pending = pending.subarray(lengthAt(index))
    }
    return (await concat(chunks)).slice(offset % CHUNK_BYTES)
  }
}

const concat = async (parts: Uint8Array[]) =>
  new Uint8Array(await new Blob(parts as BlobPart[]).arrayBuffer())
