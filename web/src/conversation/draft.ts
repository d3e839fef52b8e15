/**
 * Message drafts. They are saved in the store, but a page that is unloading cannot finish a
 * transaction. On each keystroke, the draft is therefore also written synchronously to
 * `localStorage`, where it stays until the store has saved it.
 */

import { useCallback, useEffect, useRef, useState } from 'react'
import type { Chat, Roost } from 'roost-sdk-js'
import { useRoost } from '../hooks'
import { storageKey, withStorage } from '../web_storage'

/** Delay after the last keystroke before a draft is stored. */
const DEBOUNCE_MS = 500

/**
 * Returns the initial draft and its setter. Setting `undefined` cancels a pending write.
 *
 * @param onReplaced Called when the stored draft changes in any other way, such as in another tab.
 */
export function useDraft(
  { id, draft }: Chat,
  onReplaced: (oldText: string, newText: string) => void,
): [string, (text: string | undefined) => void] {
  const roost = useRoost()
  const key = draftKey(roost, id)
  const [recoveredDraft] = useState(
    () => withStorage('localStorage', (storage) => storage.getItem(key)) ?? undefined,
  )
  const pendingText = useRef(recoveredDraft)
  const timer = useRef<ReturnType<typeof setTimeout>>(undefined)
  const lastRead = useRef(draft)
  const lastWritten = useRef<string>(undefined)
  const flush = useCallback((): unknown => {
    const text = pendingText.current
    if (text === undefined) return
    pendingText.current = undefined
    const forget = () =>
      withStorage(
        'localStorage',
        (storage) => storage.getItem(key) === text && storage.removeItem(key),
      )
    if (text === lastRead.current && lastWritten.current === undefined) return forget()
    lastWritten.current = text === lastRead.current ? undefined : text
    // If the write fails, the draft stays in `localStorage`.
    return roost.updateChat(id, { draft: text }).then(forget, console.warn)
  }, [roost, id, key])
  useEffect(() => {
    flush()
    addEventListener('blur', flush)
    document.addEventListener('visibilitychange', flush)
    return () => {
      removeEventListener('blur', flush)
      document.removeEventListener('visibilitychange', flush)
      flush()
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
    timer.current = setTimeout(flush, text ? DEBOUNCE_MS : 0)
  }
  return [recoveredDraft ?? draft, setDraft]
}

/** An edit that the user has not saved yet. */
interface EditDraft {
  /** The `localId` of the edited message. */
  localId: number
  text: string
}

/** Returns a chat's unsaved edit. Each tab has its own, which lasts until the tab is closed. */
export function loadEditDraft(roost: Roost, chat: string): EditDraft | undefined {
  const key = draftKey(roost, chat)
  return withStorage(
    'sessionStorage',
    (storage) => JSON.parse(storage.getItem(key) ?? 'null') ?? undefined,
  )
}

/** Stores a chat's unsaved edit, or deletes it if `draft` is undefined. */
export function saveEditDraft(roost: Roost, chat: string, draft?: EditDraft): void {
  const key = draftKey(roost, chat)
  withStorage('sessionStorage', (storage) =>
    draft ? storage.setItem(key, JSON.stringify(draft)) : storage.removeItem(key),
  )
}

const draftKey = (roost: Roost, chat: string): string =>
  storageKey(`draft ${chat}`, roost.account?.user)
