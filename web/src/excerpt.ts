/**
 * Limits on displayed text. Laying out 64 KB of combining marks takes seconds, so text from other
 * users is truncated by default.
 */

import { type CallEntry, type Content, getCallEntry, getText, mediaKind } from 'roost-sdk-js'
import { strings } from './i18n'

/** Maximum length of a one-line preview, in UTF-16 code units. */
const PREVIEW_LENGTH_MAX = 200

/** Truncates a text to `lengthMax` code units, adding an ellipsis if anything was cut. */
export function excerpt(text: string, lengthMax = PREVIEW_LENGTH_MAX): string {
  return text.length <= lengthMax
    ? text
    : `${text.slice(0, lengthMax).replace(/[\ud800-\udbff]$/, '')}…`
}

/** Whether an incoming call was not answered or declined. */
export const isMissed = ({ outcome }: CallEntry): boolean =>
  outcome === 'missed' || outcome === 'busy'

/** Returns a one-line preview of a message. Only an incoming call can be a missed one. */
export function previewText(content: Content, isIncoming = false): string {
  const call = getCallEntry(content)
  if (call) {
    const labels = call.isVideo ? strings.videoCall : strings.voiceCall
    if (isIncoming && !call.outcome) return labels.incoming
    return isIncoming && isMissed(call) ? labels.missed : labels.plain
  }
  if (content.type === 'undecryptable') return strings.undecryptable
  const text = excerpt(getText(content))
  if (text || content.type !== 'file') return text
  return mediaKind(content.file) === 'voice' ? strings.voiceMessage : strings.photo
}
