/** Computes the size of an image box before the image loads, to avoid layout shifts. */

import type { CSSProperties } from 'react'
import type { FileInfo } from 'roost-client'

/** In units of `--s4` (1 rem). */
const SIDE_MAX = { inline: 20, block: 21 }
/** Images with extreme aspect ratios are cropped; the viewer shows them in full. */
const RATIO = { min: 0.55, max: 2.6, unknown: 4 / 3 }

export function imageBoxStyle({ width, height }: FileInfo): CSSProperties {
  const ratio =
    width && height ? Math.min(RATIO.max, Math.max(RATIO.min, width / height)) : RATIO.unknown
  return {
    aspectRatio: ratio,
    inlineSize: `calc(${Math.min(SIDE_MAX.inline, SIDE_MAX.block * ratio)} * var(--s4))`,
  }
}
