/** Limits on displayed text. The layout of 64 KB of combining marks takes seconds, so no text of another user is shown whole unasked. */

import { type Content, textOf } from 'roost-client'
import { words } from './words'

/** Maximum length of a one-line preview, in UTF-16 code units. */
const PREVIEW_LENGTH_MAX = 200

/** Returns the beginning of a text, with an ellipsis if it is longer. */
export function excerpt(text: string, lengthMax = PREVIEW_LENGTH_MAX): string {
  return text.length <= lengthMax ? text : `${text.slice(0, lengthMax).replace(/[\ud800-\udbff]$/, '')}…`
}

/** Returns a message in one line. */
export const previewText = (content: Content): string => excerpt(textOf(content)) || (content.is === 'file' ? words.photo : '')
