/** Pictures as they are sent: upright, and without the place and time that a camera has noted in them. */

import { PIXELS_MAX, readImageHeader } from './core/images.js'

/** The longest side of a picture, and of its preview, in pixels. */
const SIDE_MAX = { content: 2_560, preview: 256 }
/** A long picture, such as a screenshot, keeps this much of its short side, so that its text stays readable. */
const SHORT_SIDE_MIN = 1_280
/** The largest canvas of Safari, in pixels, and the longest side of one in any browser. */
const CANVAS_MAX = { pixels: 16_000_000, side: 16_384 }
/** A larger picture is not decoded, but sent as a file. */
const DECODED_PIXELS_MAX = 110_000_000
const QUALITY = { content: 0.85, preview: 0.6 }

export interface Picture {
  content: Blob
  /** A small JPEG picture. */
  preview: Uint8Array
  /** The size of `content` in pixels. */
  width: number
  height: number
  /** The file was not re-encoded, so it keeps its metadata. */
  isOriginal: boolean
}

/**
 * Re-encodes a picture without its metadata. An animated one is kept as it is. Returns nothing for a file that this browser cannot
 * show as a picture.
 */
export async function pictureOf(file: Blob): Promise<Picture | undefined> {
  const bytes = new Uint8Array(await file.arrayBuffer())
  const header = readImageHeader(bytes, Infinity)
  const isKept = isAnimated(bytes, header?.type)
  const pixels = header ? header.width * header.height : 0
  if (isKept ? !header || pixels > PIXELS_MAX.image : pixels > DECODED_PIXELS_MAX) return undefined
  const drawn = await createImageBitmap(file, { imageOrientation: 'from-image' }).catch(() => undefined)
  if (!drawn) return undefined
  try {
    const preview = await draw(drawn, 'preview', 'image/jpeg')
    const content = isKept ? file.slice(0, file.size, header?.type) : await draw(drawn, 'content', typeOf(file))
    const { width, height } = isKept ? drawn : sizeOf(drawn, 'content')
    return { content, preview: new Uint8Array(await preview.arrayBuffer()), width, height, isOriginal: isKept }
  } finally {
    drawn.close()
  }
}

/** Whether a file is a video or photo whose metadata can hold GPS coordinates. Warn the user before it is sent as it is. */
export function mayContainLocation({ name, type }: { name: string; type: string }): boolean {
  if (type === 'image/gif' || type === 'image/svg+xml') return false
  return /^(video|image)\//.test(type) || /\.(heic|heif|avif|jpe?g|tiff?|dng|cr[23]|nef|arw|mov|mp4|m4v|3gp|mkv)$/i.test(name)
}

/** Recognizes GIF, and the animation marks of PNG (`acTL`), WebP (the flag in `VP8X`) and AVIF (the brand `avis`). */
function isAnimated(bytes: Uint8Array, type?: string): boolean {
  const head = new TextDecoder('latin1').decode(bytes.subarray(0, 1 << 16))
  if (type === 'image/png') return head.split('IDAT')[0]?.includes('acTL') ?? false
  if (type === 'image/webp') return head.startsWith('VP8X', 12) && ((bytes[20] ?? 0) & 2) !== 0
  return type === 'image/gif' || head.startsWith('ftypavis', 4)
}

/** The middle of a picture as a small square JPEG, for a person or a group. */
export async function faceOf(file: Blob): Promise<Uint8Array<ArrayBuffer> | undefined> {
  const drawn = await createImageBitmap(file, { imageOrientation: 'from-image' }).catch(() => undefined)
  if (!drawn) return undefined
  const { width, height } = drawn
  const side = Math.min(width, height)
  const square = await createImageBitmap(drawn, (width - side) / 2, (height - side) / 2, side, side)
  const face = await draw(square, 'preview', 'image/jpeg')
  return new Uint8Array(await face.arrayBuffer())
}

/** PNG pictures, such as screenshots, stay sharp and may be transparent. */
const typeOf = ({ type }: Blob): string => (type === 'image/png' ? type : 'image/jpeg')

function sizeOf({ width, height }: ImageBitmap, as: 'content' | 'preview'): { width: number; height: number } {
  const [short, long] = [Math.min(width, height), Math.max(width, height)]
  const wanted = Math.max(SIDE_MAX[as] / long, as === 'content' ? SHORT_SIDE_MIN / short : 0)
  const scale = Math.min(1, wanted, CANVAS_MAX.side / long, Math.sqrt(CANVAS_MAX.pixels / (width * height)))
  return { width: Math.max(1, Math.round(width * scale)), height: Math.max(1, Math.round(height * scale)) }
}

async function draw(picture: ImageBitmap, as: 'content' | 'preview', type: string): Promise<Blob> {
  const { width, height } = sizeOf(picture, as)
  const canvas = new OffscreenCanvas(width, height)
  const context = canvas.getContext('2d')
  if (!context) throw new Error('this browser cannot draw')
  if (type === 'image/jpeg') {
    context.fillStyle = 'white'
    context.fillRect(0, 0, width, height)
  }
  context.imageSmoothingQuality = 'high'
  context.drawImage(picture, 0, 0, width, height)
  return canvas.convertToBlob({ type, quality: QUALITY[as] })
}
