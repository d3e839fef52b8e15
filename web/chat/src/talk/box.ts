/** The room for a picture. It is known before the picture is there, so that the messages do not jump. */

import type { CSSProperties } from 'react'
import type { FileInfo } from 'roost-client'

/** In steps of `--s4`, which is 1 rem. */
const SIDE_MAX = { inline: 20, block: 21 }
/** Very long pictures are cut, and seen whole in the viewer. */
const RATIO = { min: 0.55, max: 2.6, unknown: 4 / 3 }

export function boxOf({ width, height }: FileInfo): CSSProperties {
  const ratio = width && height ? Math.min(RATIO.max, Math.max(RATIO.min, width / height)) : RATIO.unknown
  return { aspectRatio: ratio, inlineSize: `calc(${Math.min(SIDE_MAX.inline, SIDE_MAX.block * ratio)} * var(--s4))` }
}
