import { type RefObject, use, useEffect, useState } from 'react'
import type { ChatEntry } from 'roost-client'
import { closeNotifications } from '../notices'
import { OnScreen, useRoost } from '../roost'

/**
 * Marks the chat as read when the user opens it, and afterwards whenever its newest message is
 * visible. Nothing is marked while the tab is in the background or a panel covers the conversation.
 */
export function useReadReceipts(chat: ChatEntry, view: RefObject<HTMLElement | null>, isAtEnd: boolean): void {
  const roost = useRoost()
  const [lastAtOpening] = useState(chat.last)
  const isVisible = useIsDisplayed(view) && (!IS_ELEMENT || use(OnScreen))
  const shouldMark = chat.unread > 0 && !chat.isAsking && isVisible && (isAtEnd || chat.last === lastAtOpening)
  const { id } = chat
  useEffect(() => {
    if (!shouldMark) return
    const mark = (): void => {
      if (document.hidden || !document.hasFocus()) return
      void roost.markRead(id)
      void closeNotifications(id)
    }
    mark()
    // Browsers fire these two in either order when the user returns to the tab.
    addEventListener('focus', mark)
    document.addEventListener('visibilitychange', mark)
    return () => {
      removeEventListener('focus', mark)
      document.removeEventListener('visibilitychange', mark)
    }
  }, [roost, id, shouldMark])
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
