/** Pictures as they are sent: upright, and without the place and time that a camera has noted in them. */

/** The longest side of a picture, and of its preview, in pixels. */
const SIDE_MAX = { content: 2_560, preview: 256 }
const QUALITY = { content: 0.85, preview: 0.6 }

export interface Picture {
  content: Blob
  /** A small JPEG picture. */
  preview: Uint8Array
  /** The size of `content` in pixels. */
  width: number
  height: number
}

/** Draws a picture anew. Nothing is returned for a file that this browser cannot show as a picture. */
export async function pictureOf(file: Blob): Promise<Picture | undefined> {
  const drawn = await createImageBitmap(file, { imageOrientation: 'from-image' }).catch(() => undefined)
  if (!drawn) return undefined
  try {
    const preview = await draw(drawn, 'preview', 'image/jpeg')
    // A GIF may move, and has no notes of a camera.
    const isKept = file.type === 'image/gif'
    const content = isKept ? file : await draw(drawn, 'content', typeOf(file))
    const { width, height } = isKept ? drawn : sizeOf(drawn, 'content')
    return { content, preview: new Uint8Array(await preview.arrayBuffer()), width, height }
  } finally {
    drawn.close()
  }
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
  const scale = Math.min(1, SIDE_MAX[as] / Math.max(width, height))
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
