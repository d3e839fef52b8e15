/**
 * Image header parsing. A small file can decode to gigabytes, so an image from another user is not
 * decoded until its real dimensions are known. Like a browser, this module ignores the MIME type
 * and dimensions that the sender declares.
 */

import { imageDimensionsFromData } from 'image-dimensions'
import type { FileMetadata } from './types.js'

/**
 * Maximum pixel count of a displayed image, and of a thumbnail or avatar. A decoded pixel takes 4
 * bytes.
 */
export const PIXELS_MAX = { image: 25_000_000, thumbnail: 1024 * 1024 }

/**
 * MIME types that are displayed as images. AVIF is excluded because its frames can be larger than
 * its header declares.
 */
export const IMAGE_TYPES = ['image/jpeg', 'image/png', 'image/gif', 'image/webp']

export interface ImageHeader {
  /** One of `IMAGE_TYPES`. */
  type: string
  width: number
  height: number
}

/** Returns the header of an image, or `undefined` if it is malformed, unsupported or too large. */
export function readImageHeader(bytes: Uint8Array, pixelsMax: number): ImageHeader | undefined {
  const { type: format, width = 0, height = 0 } = readDimensions(bytes) ?? {}
  const type = `image/${format}`
  if (!IMAGE_TYPES.includes(type) || width * height === 0 || width * height > pixelsMax)
    return undefined
  if (format === 'jpeg' && !hasWellFormedSegments(bytes)) return undefined
  if (format === 'gif' && !framesFit(bytes, width, height)) return undefined
  return { type, width, height }
}

/**
 * Returns a copy of a thumbnail or avatar if it is safe to display. It is copied because a decoded
 * protobuf field is a view into the whole received frame.
 */
export function safeThumbnail(bytes: Uint8Array): Uint8Array | undefined {
  const type = readImageHeader(bytes, PIXELS_MAX.thumbnail)?.type
  // Reject animations, because a few kilobytes can hold thousands of frames.
  const isAnimated =
    type === 'image/gif' ||
    (type === 'image/png' && hasChunk(bytes, 'acTL')) ||
    (type === 'image/webp' && hasChunk(bytes, 'ANIM'))
  return type && !isAnimated ? new Uint8Array(bytes) : undefined
}

/**
 * Corrects the type and extension that a sender has declared, given the file's bytes. It is an
 * image if, and only if, they are safe to decode.
 */
export function judgeFile(file: FileMetadata, bytes: Uint8Array): FileMetadata {
  const type = readImageHeader(bytes, PIXELS_MAX.image)?.type
  if (type) return { ...file, mimeType: type, name: imageName(file.name, type) }
  return /image\//i.test(file.mimeType) ? { ...file, mimeType: 'application/octet-stream' } : file
}

/**
 * Returns `name` with an extension that matches the image type. A valid image can also be a valid
 * script, and the UI does not show image names, so the user could otherwise save an executable file
 * without noticing.
 */
export function imageName(name: string, type: string): string {
  const extension = type === 'image/jpeg' ? 'jpg' : type.slice('image/'.length)
  const normalizedName = name.toLowerCase().replace(/\.jpeg$/, '.jpg')
  return normalizedName.endsWith(`.${extension}`) ? name : `${name}.${extension}`
}

const hasChunk = (bytes: Uint8Array, chunk: string): boolean =>
  bytes.some((_, offset) =>
    [0, 1, 2, 3].every((index) => bytes[offset + index] === chunk.charCodeAt(index)),
  )

function readDimensions(bytes: Uint8Array): ReturnType<typeof imageDimensionsFromData> {
  try {
    return imageDimensionsFromData(bytes)
  } catch {
    // An exception would abort the message's transaction.
    return undefined
  }
}

/**
 * Whether a JPEG has only well-formed segments before its frame header (ITU-T T.81, annex B).
 * Parsers differ in how they skip stray bytes and markers that lack a length, so a browser could
 * otherwise find different dimensions than we did.
 */
function hasWellFormedSegments(bytes: Uint8Array): boolean {
  for (let offset = 2; bytes[offset] === 0xff;) {
    const [marker = 0, high = 0, low = 0] = bytes.subarray(offset + 1, offset + 4)
    if (marker < 0xc0 || (marker >= 0xd0 && marker <= 0xda)) return false
    if (marker <= 0xc2) return true
    offset += marker === 0xff ? 1 : 2 + high * 256 + low
  }
  return false
}

/**
 * Whether every frame of a GIF fits within its declared dimensions. Browsers enlarge the image to
 * fit an oversized frame (GIF89a, sections 18 to 20).
 */
function framesFit(bytes: Uint8Array, width: number, height: number): boolean {
  const byte = (offset: number): number => bytes[offset] ?? 0
  const word = (offset: number): number => byte(offset) + 256 * byte(offset + 1)
  const colorTable = (flags: number): number => (flags & 0x80 ? 6 << (flags & 7) : 0)
  let offset = 13 + colorTable(byte(10))
  while (offset < bytes.length && byte(offset) !== 0x3b) {
    if (byte(offset) === 0x21) offset += 2
    else if (
      byte(offset) !== 0x2c ||
      word(offset + 1) + word(offset + 5) > width ||
      word(offset + 3) + word(offset + 7) > height
    )
      return false
    else offset += 11 + colorTable(byte(offset + 9))
    while (byte(offset) > 0) offset += 1 + byte(offset)
    offset += 1
  }
  return true
}
