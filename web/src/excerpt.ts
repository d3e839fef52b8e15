/**
 * Limits on displayed text. Laying out 64 KB of combining marks takes seconds, so text from other
 * users is truncated by default.
 */

import { type Content, getText, mediaKind } from 'roost-sdk-js'
import { strings } from './i18n'

/** Maximum length of a one-line preview, in UTF-16 code units. */
const PREVIEW_LENGTH_MAX = 200

/** Truncates a text to `lengthMax` code units, adding an ellipsis if anything was cut. */
export function excerpt(text: string, lengthMax = PREVIEW_LENGTH_MAX): string {
  return text.length <= lengthMax
    ? text
    : `${text.slice(0, lengthMax).replace(/[\ud800-\udbff]$/, '')}…`
}

/** Returns a one-line preview of a message. */
export function previewText(content: Content): string {
  if (content.type === 'undecryptable') return strings.undecryptable
  const text = excerpt(getText(content))
  if (text || content.type !== 'file') return text
  return mediaKind(content.file) === 'voice' ? strings.voiceMessage : strings.photo
}
