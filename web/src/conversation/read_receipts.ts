import { type RefObject, use, useEffect, useRef, useState } from 'react'
import type { Chat } from 'roost-sdk-js'
import { OnScreenContext, useRoost } from '../hooks'

/**
 * Marks the chat as read when the user opens it, and afterward whenever its newest message is
 * visible. Nothing is marked while the tab is in the background or a panel covers the conversation.
 */
export function useReadReceipts(
  chat: Chat,
  view: RefObject<HTMLElement | null>,
  isAtEnd: boolean,
): void {
  const roost = useRoost()
  const { id, unread, lastMessage } = chat
  const lastId = lastMessage?.localId
  const [lastIdAtOpen] = useState(lastId)
  // A queued message stays the last one, so `lastId` does not reveal every arrival.
  const wasRead = useRef(false)
  wasRead.current ||= unread === 0
  const isJustOpened = lastId === lastIdAtOpen && !wasRead.current
  const isVisible = useIsDisplayed(view) && use(OnScreenContext)
  const shouldMarkRead = unread > 0 && isVisible && (isAtEnd || isJustOpened)
  // If a message arrives right after a read mark, `shouldMarkRead` never renders as false.
  // biome-ignore lint/correctness/useExhaustiveDependencies: runs again for each new message
  useEffect(() => {
    if (!shouldMarkRead) return
    const markRead = (): void => {
      if (document.hidden || !document.hasFocus()) return
      roost.markRead(id).catch(console.warn)
    }
    markRead()
    // Browsers fire these two events in either order when the user returns to the tab.
    addEventListener('focus', markRead)
    document.addEventListener('visibilitychange', markRead)
    return () => {
      removeEventListener('focus', markRead)
      document.removeEventListener('visibilitychange', markRead)
    }
  }, [roost, id, shouldMarkRead, unread, lastId])
}

function useIsDisplayed(element: RefObject<HTMLElement | null>): boolean {
  const [isDisplayed, setDisplayed] = useState(false)
  useEffect(() => {
    const observer = new ResizeObserver(() => setDisplayed(Boolean(element.current?.clientHeight)))
    if (element.current) observer.observe(element.current)
    return () => observer.disconnect()
  }, [element])
  return isDisplayed
}
