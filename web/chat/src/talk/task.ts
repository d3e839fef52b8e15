import { createContext } from 'react'
import type { MessageEntry } from 'roost-client'

/** What the composer is about to do with an earlier message. */
export type Task = { is: 'reply' | 'edit'; message: MessageEntry }

/** Whether the user can send to the open chat. Replies, reactions, edits and deletions are messages, too. */
export const CanWrite = createContext(false)
