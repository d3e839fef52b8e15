import type { MessageEntry } from 'roost-client'

/** What the composer is about to do with an earlier message. */
export type Task = { is: 'reply' | 'edit'; message: MessageEntry }
