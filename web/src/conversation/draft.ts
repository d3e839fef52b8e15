/**
 * Message drafts. They are saved in the store, but a page that is unloading cannot finish a
 * transaction. On each keystroke, the draft is therefore also written synchronously to
 * `localStorage`, where it stays until the store has saved it.
 */

import { useCallback, useEffect, useRef, useState } from 'react'
import type { ChatView, Roost } from 'roost-sdk-js'
import { useRoost } from '../hooks'
import { withStorage } from '../web_storage'

/** Delay after the last keystroke before a draft is stored. */
const DEBOUNCE_MS = 500

/**
 * Returns the initial draft and its setter. Setting `undefined` cancels a pending write.
 *
 * @param onReplaced Called when the stored draft changes in any other way, such as in another tab.
 */
export function useDraft(
  { id, draft = '' }: ChatView,
  onReplaced: (oldText: string, newText: string) => void,
): [string, (text: string | undefined) => void] {
  const roost = useRoost()
  const key = keyPrefix(roost.account?.user) + id
  const [recoveredDraft] = useState(
    () => withStorage('localStorage', (storage) => storage.getItem(key)) ?? undefined,
  )
  const pendingText = useRef(recoveredDraft)
  const timer = useRef<ReturnType<typeof setTimeout>>(undefined)
  const lastRead = useRef(draft)
  const lastWritten = useRef<string>(undefined)
  const flush = useCallback(async () => {
    const text = pendingText.current
    if (text === undefined) return
    pendingText.current = undefined
    if (text !== lastRead.current) lastWritten.current = text
    await roost.updateChat(id, { draft: text || undefined })
    withStorage(
      'localStorage',
      (storage) => storage.getItem(key) === text && storage.removeItem(key),
    )
  }, [roost, id, key])
  useEffect(() => {
    void flush()
    addEventListener('blur', flush)
    document.addEventListener('visibilitychange', flush)
    return () => {
      removeEventListener('blur', flush)
      document.removeEventListener('visibilitychange', flush)
      void flush()
    }
  }, [flush])
  useEffect(() => {
    const oldText = lastRead.current
    if (draft === oldText) return
    lastRead.current = draft
    if (draft === lastWritten.current) lastWritten.current = undefined
    else if (pendingText.current === undefined) onReplaced(oldText, draft)
  })
  const setDraft = (text: string | undefined): void => {
    pendingText.current = text
    withStorage('localStorage', (storage) =>
      text === undefined ? storage.removeItem(key) : storage.setItem(key, text),
    )
    clearTimeout(timer.current)
    timer.current = setTimeout(flush, DEBOUNCE_MS)
  }
  return [recoveredDraft ?? draft, setDraft]
}

/** An edit that the user has not saved yet. */
interface EditDraft {
  /** The `sortKey` of the edited message. */
  sortKey: number
  text: string
}

/** Returns a chat's unsaved edit. Each tab has its own, which lasts until the tab is closed. */
export function loadEditDraft(roost: Roost, chat: string): EditDraft | undefined {
  const key = keyPrefix(roost.account?.user) + chat
  return withStorage(
    'sessionStorage',
    (storage) => JSON.parse(storage.getItem(key) ?? 'null') ?? undefined,
  )
}

/** Stores a chat's unsaved edit, or deletes it if `draft` is undefined. */
export function saveEditDraft(roost: Roost, chat: string, draft?: EditDraft): void {
  const key = keyPrefix(roost.account?.user) + chat
  withStorage('sessionStorage', (storage) =>
    draft ? storage.setItem(key, JSON.stringify(draft)) : storage.removeItem(key),
  )
}

/** Deletes a user's unsaved edits, and the drafts that have not reached the store. */
export function clearPendingDrafts(user: string | undefined): void {
  for (const name of ['localStorage', 'sessionStorage'] as const)
    withStorage(name, (storage) => {
      for (const key of Object.keys(storage))
        if (key.startsWith(keyPrefix(user))) storage.removeItem(key)
    })
}

const keyPrefix = (user: string | undefined): string => `roost-draft ${user} `
