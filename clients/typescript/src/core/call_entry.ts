/**
 * A call's entry in the chat. It is the invitation, a custom message, whose payload each device
 * updates as signals arrive. See "Calls" in `docs/reference/protocol.md`.
 */

import type { Signal } from './call_state.js'
import type { Content } from './types.js'

const CUSTOM_TYPE = 'roost.call'

/** A later outcome replaces an earlier one, so devices agree whatever the order of the signals. */
const OUTCOMES = ['missed', 'busy', 'declined', 'answered'] as const

/** The details of a call in a chat. */
export interface CallEntry {
  /** Whether it was started as a video call. */
  isVideo: boolean
  /** Unset while the call may be ringing. */
  outcome?: (typeof OUTCOMES)[number]
  /** Set once a call has ended, if the devices were connected. */
  durationMs?: number
}

/** Returns the call that a message stands for, if it is one. */
export function getCallEntry(content: Content): CallEntry | undefined {
  if (content.type !== 'custom' || content.customType !== CUSTOM_TYPE) return undefined
  try {
    const { isVideo, outcome, durationMs } = JSON.parse(content.payload)
    return {
      isVideo: isVideo === true,
      outcome: OUTCOMES.find((it) => it === outcome),
      // The sender controls the payload.
      durationMs: (typeof durationMs === 'number' && durationMs >>> 0) || undefined,
    }
  } catch {
    return undefined
  }
}

export const toCallContent = (entry: CallEntry): Extract<Content, { type: 'custom' }> => ({
  type: 'custom',
  customType: CUSTOM_TYPE,
  payload: JSON.stringify(entry),
  text: entry.isVideo ? 'Video call' : 'Voice call',
})

/** Returns what a signal says about its call's entry, if anything. */
export function toEntryUpdate(signal: Signal): Omit<CallEntry, 'isVideo'> | undefined {
  if (signal.type === 'selection') return { outcome: 'answered' }
  if (signal.type !== 'end') return undefined
  const { reason, durationMs } = signal
  if (durationMs > 0 || reason === 'superseded') return { outcome: 'answered', durationMs }
  return { outcome: reason === 'busy' || reason === 'declined' ? reason : 'missed' }
}

/** Merges an update into an entry. The merge is commutative and idempotent. */
export function mergeEntry(entry: CallEntry, update: Omit<CallEntry, 'isVideo'>): CallEntry {
  const durationMs = Math.min(entry.durationMs || Infinity, update.durationMs || Infinity)
  return {
    isVideo: entry.isVideo,
    outcome: OUTCOMES.findLast((it) => it === entry.outcome || it === update.outcome),
    durationMs: durationMs < Infinity ? durationMs : undefined,
  }
}
