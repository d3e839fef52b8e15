/**
 * Archive files: a header, followed by length-prefixed encrypted parts. See docs/build/history.md.
 */

import { tryDecode } from '../core/body.js'
import { ArchiveError } from '../core/errors.js'
import type { ExportPosition } from '../core/history_rows.js'
import type { Store } from '../core/store.js'
import { type Part, PartSchema } from '../gen/roost/history/v1/history_pb.js'
import { keyFromPassphrase, randomBytes, seal, unseal } from './crypto.js'
import { exportPart } from './export.js'

const MAGIC = 'roost history v1'
const SALT_BYTES = 16
const LENGTH_BYTES = 4
/** Bounds the memory that a damaged or forged part can claim. */
export const PART_BYTES_MAX = 64 << 20

/** Encrypts an encoded part. The index is authenticated, so parts cannot be reordered. */
export const sealPart = (key: Uint8Array, index: number, part: Uint8Array) =>
  seal(key, `part ${index}`, part)

/** Decrypts and decodes a part. Returns `undefined` if it is not authentic or is malformed. */
export async function unsealPart(
  key: Uint8Array,
  index: number,
  sealed: Uint8Array,
): Promise<Part | undefined> {
  const bytes = await unseal(key, `part ${index}`, sealed)
  return bytes && tryDecode(PartSchema, bytes)
}

export async function writeArchive(
  store: Pick<Store, 'read'>,
  user: string,
  passphrase: string,
  onProgress?: (fraction: number) => void,
): Promise<Blob> {
  const salt = randomBytes(SALT_BYTES)
  const key = await keyFromPassphrase(passphrase, salt)
  // Browsers move blobs to disk, so the archive does not have to fit into memory.
  const parts: Blob[] = []
  for (let position: ExportPosition | 'end' | undefined; position !== 'end';) {
    const { bytes, progress, next } = await exportPart(store, user, position)
    const sealed = await sealPart(key, parts.length, bytes)
    const length = new DataView(new ArrayBuffer(LENGTH_BYTES))
    length.setUint32(0, sealed.length)
    parts.push(new Blob([length, sealed]))
    position = next
    onProgress?.(progress)
  }
  return new Blob([MAGIC, salt, ...parts])
}

/** Yields the parts of an archive file. Throws {@link ArchiveError} at the first invalid one. */
export async function* readArchive(file: Blob, passphrase: string): AsyncGenerator<Part> {
  if ((await file.slice(0, MAGIC.length).text()) !== MAGIC) throw new ArchiveError('format')
  let offset = MAGIC.length
  const read = async (length: number): Promise<ArrayBuffer> => {
    offset += length
    if (offset > file.size || length > PART_BYTES_MAX) throw new ArchiveError('damaged')
    return file.slice(offset - length, offset).arrayBuffer()
  }
  const key = await keyFromPassphrase(passphrase, new Uint8Array(await read(SALT_BYTES)))
  for (let index = 0; ; index++) {
    const length = new DataView(await read(LENGTH_BYTES)).getUint32(0)
    const part = await unsealPart(key, index, new Uint8Array(await read(length)))
    if (!part) throw new ArchiveError(index === 0 ? 'passphrase' : 'damaged')
    yield part
    if (part.isLast) return
  }
}
