/** Computes the size of an image box before the image loads, to avoid layout shifts. */

import type { CSSProperties } from 'react'
import type { FileMetadata } from 'roost-sdk-js'

/** Maximum width and height of the box, in units of `--s4` (1 rem). */
const SIZE_MAX = { inline: 20, block: 21 }
/** Aspect ratio limits. Images outside them are cropped; the viewer shows them in full. */
const ASPECT_RATIO = { min: 0.55, max: 2.6, default: 4 / 3 }

export function imageBoxStyle({ width, height }: FileMetadata): CSSProperties {
  const ratio =
    width && height
      ? Math.min(ASPECT_RATIO.max, Math.max(ASPECT_RATIO.min, width / height))
      : ASPECT_RATIO.default
  const boxWidth = Math.min(SIZE_MAX.inline, SIZE_MAX.block * ratio)
  return { '--ratio': ratio, '--width': boxWidth } as CSSProperties
}
