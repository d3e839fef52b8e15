/**
 * Image headers. A small file can decode to gigabytes, so no image of another user reaches a decoder
 * before its real size is known. The declared media type and size are ignored, as browsers do.
 */

import { imageDimensionsFromData } from 'image-dimensions'

/** Maximum pixels of an image that is shown, and of a thumbnail or avatar. Each takes 4 bytes. */
export const PIXELS_MAX = { image: 25_000_000, thumbnail: 1024 * 1024 }

/** Media types that are shown as images. AVIF is not one: its header does not limit its frames. */
export const IMAGE_TYPES = ['image/jpeg', 'image/png', 'image/gif', 'image/webp']

export interface ImageHeader {
  /** One of `IMAGE_TYPES`. */
  type: string
  width: number
  height: number
}

/** Returns the header of an image, or nothing if it is malformed, of another type, or too large. */
export function readImageHeader(bytes: Uint8Array, pixelsMax: number): ImageHeader | undefined {
  const { type: format, width = 0, height = 0 } = dimensionsOf(bytes) ?? {}
  const type = `image/${format}`
  if (!IMAGE_TYPES.includes(type) || width * height === 0 || width * height > pixelsMax) return undefined
  if (format === 'jpeg' && !hasRegularSegments(bytes)) return undefined
  if (format === 'gif' && !framesFit(bytes, width, height)) return undefined
  return { type, width, height }
}

/** Returns a copy of a thumbnail or avatar that is safe to show. Decoded bytes are a view of their whole frame. */
export function safeThumbnail(bytes: Uint8Array): Uint8Array | undefined {
  const type = readImageHeader(bytes, PIXELS_MAX.thumbnail)?.type
  // Thousands of frames fit into a few kilobytes.
  const isAnimated = type === 'image/gif' || (type === 'image/png' && includes(bytes, 'acTL')) || (type === 'image/webp' && includes(bytes, 'ANIM'))
  return type && !isAnimated ? new Uint8Array(bytes) : undefined
}

/** Returns a file name whose extension matches one of `IMAGE_TYPES`. A valid image can also be a script, and its name is not shown. */
export function imageName(name: string, type: string): string {
  const extension = type === 'image/jpeg' ? 'jpg' : type.slice('image/'.length)
  const declared = name.toLowerCase().replace(/\.jpeg$/, '.jpg')
  return declared.endsWith(`.${extension}`) ? name : `${name}.${extension}`
}

const includes = (bytes: Uint8Array, chunk: string): boolean => bytes.some((_, at) => [0, 1, 2, 3].every((index) => bytes[at + index] === chunk.charCodeAt(index)))

function dimensionsOf(bytes: Uint8Array): ReturnType<typeof imageDimensionsFromData> {
  try {
    return imageDimensionsFromData(bytes)
  } catch {
    // An exception would abort the transaction of the message.
    return undefined
  }
}

/** Parsers skip garbage and markers without a length differently, which could hide the real frame header (ITU-T T.81, annex B). */
function hasRegularSegments(bytes: Uint8Array): boolean {
  for (let at = 2; bytes[at] === 0xff; ) {
    const [marker = 0, high = 0, low = 0] = bytes.subarray(at + 1, at + 4)
    if (marker < 0xc0 || (marker >= 0xd0 && marker <= 0xda)) return false
    if (marker <= 0xc2) return true
    at += marker === 0xff ? 1 : 2 + high * 256 + low
  }
  return false
}

/** Browsers enlarge a GIF to its frames (GIF89a, sections 18 to 20). */
function framesFit(bytes: Uint8Array, width: number, height: number): boolean {
  const byte = (at: number): number => bytes[at] ?? 0
  const word = (at: number): number => byte(at) + 256 * byte(at + 1)
  const colorTable = (flags: number): number => (flags & 0x80 ? 6 << (flags & 7) : 0)
  let at = 13 + colorTable(byte(10))
  while (at < bytes.length && byte(at) !== 0x3b) {
    if (byte(at) === 0x21) at += 2
    else if (byte(at) !== 0x2c || word(at + 1) + word(at + 5) > width || word(at + 3) + word(at + 7) > height) return false
    else at += 11 + colorTable(byte(at + 9))
    while (byte(at) > 0) at += 1 + byte(at)
    at += 1
  }
  return true
}
