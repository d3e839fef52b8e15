import { createContext } from 'react'
import type { Message } from 'roost-sdk-js'

/** A reply or edit in progress in the composer. */
export type ComposerMode = { type: 'reply' | 'edit'; message: Message }

/**
 * Whether the user can send to the open chat. This also covers replies, reactions, edits and
 * deletions.
 */
export const CanSendContext = createContext(false)
