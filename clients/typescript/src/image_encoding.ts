/**
 * Prepares images for sending: applies the EXIF orientation and strips metadata such as GPS
 * position and capture time.
 */

import { PIXELS_MAX, readImageHeader } from './core/image_headers.js'

/** Maximum length of the longer side of an image and of its thumbnail, in pixels. */
const SIDE_MAX = { content: 2_560, thumbnail: 256 }
/**
 * Minimum length of the shorter side after scaling, in pixels, so that text in a tall screenshot
 * stays readable.
 */
const SHORT_SIDE_MIN = 1_280
/** Safari's maximum canvas area, and the maximum canvas side in any browser, in pixels. */
const CANVAS_MAX = { pixels: 16_000_000, side: 16_384 }
/** Larger images are not decoded and are sent as plain files. */
const DECODED_PIXELS_MAX = 110_000_000
const QUALITY = { content: 0.85, thumbnail: 0.6 }

/** The result of {@link prepareImage}. */
export interface PreparedImage {
  /** The image to send. */
  content: Blob
  /** A JPEG of at most 256 × 256 pixels. */
  thumbnail: Uint8Array
  /** Dimensions of `content` in pixels. */
  width: number
  height: number
  /** Whether the file was left as is, including its metadata. */
  isOriginal: boolean
}

/**
 * Re-encodes an image without its metadata and creates a thumbnail. Animated images are left
 * unchanged.
 *
 * @returns `undefined` if the browser cannot decode the file or the image is too large.
 * @throws Error if the browser cannot encode images.
 */
export async function prepareImage(file: Blob): Promise<PreparedImage | undefined> {
  const bytes = new Uint8Array(await file.arrayBuffer())
  const header = readImageHeader(bytes, Infinity)
  const keepOriginal = isAnimated(bytes, header?.type)
  const pixels = header ? header.width * header.height : 0
  if (keepOriginal ? !header || pixels > PIXELS_MAX.image : pixels > DECODED_PIXELS_MAX)
    return undefined
  const bitmap = await createImageBitmap(file, { imageOrientation: 'from-image' }).catch(
    () => undefined,
  )
  if (!bitmap) return undefined
  try {
    const thumbnail = await encode(bitmap, 'thumbnail', 'image/jpeg')
    const content = keepOriginal
      ? file.slice(0, file.size, header?.type)
      : await encode(bitmap, 'content', outputType(file, bitmap))
    const { width, height } = keepOriginal ? bitmap : scaledSize(bitmap, 'content')
    return {
      content,
      thumbnail: new Uint8Array(await thumbnail.arrayBuffer()),
      width,
      height,
      isOriginal: keepOriginal,
    }
  } finally {
    bitmap.close()
  }
}

/**
 * Whether a file is a video or photo whose metadata may include GPS coordinates. Warn the user
 * before sending it unchanged.
 */
export function mayContainLocation({ name, type }: { name: string; type: string }): boolean {
  if (type === 'image/gif' || type === 'image/svg+xml') return false
  return (
    /^(video|image)\//.test(type) ||
    /\.(heic|heif|avif|jpe?g|tiff?|dng|cr[23]|nef|arw|mov|mp4|m4v|3gp|mkv)$/i.test(name)
  )
}

/**
 * Detects GIF and the animation markers of PNG (`acTL`), WebP (a flag in `VP8X`) and AVIF (the
 * `avis` brand).
 */
function isAnimated(bytes: Uint8Array, type?: string): boolean {
  const head = new TextDecoder('latin1').decode(bytes.subarray(0, 1 << 16))
  if (type === 'image/png') return head.split('IDAT')[0]?.includes('acTL') ?? false
  if (type === 'image/webp') return head.startsWith('VP8X', 12) && ((bytes[20] ?? 0) & 2) !== 0
  return type === 'image/gif' || head.startsWith('ftypavis', 4)
}

/**
 * Crops an image to a centered square and encodes it as a JPEG of at most 256 × 256 pixels.
 *
 * @returns `undefined` if the browser cannot decode the file.
 * @throws Error if the browser cannot encode images.
 */
export async function makeAvatar(file: Blob): Promise<Uint8Array<ArrayBuffer> | undefined> {
  const bitmap = await createImageBitmap(file, { imageOrientation: 'from-image' }).catch(
    () => undefined,
  )
  if (!bitmap) return undefined
  const { width, height } = bitmap
  const side = Math.min(width, height)
  const square = await createImageBitmap(
    bitmap,
    (width - side) / 2,
    (height - side) / 2,
    side,
    side,
  )
  const avatar = await encode(square, 'thumbnail', 'image/jpeg')
  return new Uint8Array(await avatar.arrayBuffer())
}

/** PNG preserves the sharpness of screenshots and the transparency of stickers. */
function outputType({ type }: Blob, bitmap: ImageBitmap): string {
  const isPng = type === 'image/png' || (type !== 'image/jpeg' && hasTransparency(bitmap))
  return isPng ? 'image/png' : 'image/jpeg'
}

function hasTransparency(bitmap: ImageBitmap): boolean {
  const context = draw(bitmap, 'thumbnail', 'image/png')
  const { data } = context.getImageData(0, 0, context.canvas.width, context.canvas.height)
  // Scaling can round the alpha of an opaque pixel.
  return data.some((value, index) => index % 4 === 3 && value < 250)
}

function scaledSize(
  { width, height }: ImageBitmap,
  variant: 'content' | 'thumbnail',
): { width: number; height: number } {
  const [shortSide, longSide] = [Math.min(width, height), Math.max(width, height)]
  const targetScale = Math.max(
    SIDE_MAX[variant] / longSide,
    variant === 'content' ? SHORT_SIDE_MIN / shortSide : 0,
  )
  const scale = Math.min(
    1,
    targetScale,
    CANVAS_MAX.side / longSide,
    Math.sqrt(CANVAS_MAX.pixels / (width * height)),
  )
  return {
    width: Math.max(1, Math.round(width * scale)),
    height: Math.max(1, Math.round(height * scale)),
  }
}

function encode(
  bitmap: ImageBitmap,
  variant: 'content' | 'thumbnail',
  type: string,
): Promise<Blob> {
  return draw(bitmap, variant, type).canvas.convertToBlob({ type, quality: QUALITY[variant] })
}

function draw(
  bitmap: ImageBitmap,
  variant: 'content' | 'thumbnail',
  type: string,
): OffscreenCanvasRenderingContext2D {
  const { width, height } = scaledSize(bitmap, variant)
  const canvas = new OffscreenCanvas(width, height)
  const context = canvas.getContext('2d')
  if (!context) throw new Error('this browser does not support 2D canvas rendering')
  if (type === 'image/jpeg') {
    context.fillStyle = 'white'
    context.fillRect(0, 0, width, height)
  }
  context.imageSmoothingQuality = 'high'
  context.drawImage(bitmap, 0, 0, width, height)
  return context
}
