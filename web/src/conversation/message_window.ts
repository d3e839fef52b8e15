/**
 * Windowing for long chats. Only a slice of the messages is rendered, so a chat with 50,000
 * messages is as fast as one with 50, and the scroll position is preserved as the slice moves.
 */

import { type RefObject, useCallback, useEffect, useLayoutEffect, useRef, useState } from 'react'
import type { Message } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { useMessages, useRoost } from '../hooks'

/** Number of messages loaded at a time. */
const PAGE_SIZE = 60
/** Maximum number of messages rendered. */
const RENDERED_MAX = 300
/** More messages are loaded when the view is within this distance of either end of the window. */
const PREFETCH_DISTANCE_PX = 800
/**
 * Within this distance of the end, the view scrolls to follow new messages. Further up, a button
 * for jumping to the end is shown instead.
 */
const AT_END_DISTANCE_PX = 32
/** Space left above a message after scrolling to it, for the day label and the unread divider. */
const TOP_MARGIN_MIN_PX = 96

interface WindowRange {
  limit: number
  /** If set, only messages before this sort key are rendered. */
  before?: string
}

export interface MessageWindow {
  messages?: Message[]
  hasOlder: boolean
  /** Whether the newest message is visible. */
  isAtEnd: boolean
  scrollToEnd: () => void
  onScroll: () => void
}

/** `focusId` is the message to show first: a search result or the first unread message. */
export function useMessageWindow(
  chat: string,
  scroller: RefObject<HTMLElement | null>,
  focusId?: number,
): MessageWindow {
  const roost = useRoost()
  const [range, setRange] = useState<WindowRange>({ limit: PAGE_SIZE })
  const [isAtEnd, setAtEnd] = useState(true)
  const messages = useMessages(chat, range.limit, range.before)
  const scrollTarget = useRef(focusId)
  const shouldScrollToEnd = useRef(false)
  const isLoadingNewer = useRef(false)
  const hasOlder = messages !== undefined && messages.length >= range.limit
  const saveAnchor = useScrollAnchor(scroller, range.before === undefined)

  const loadOlder = (): void => {
    if (!hasOlder || !messages) return
    const firstDropped = range.limit >= RENDERED_MAX ? messages.at(-PAGE_SIZE) : undefined
    setRange(
      firstDropped
        ? { ...range, before: firstDropped.sortKey }
        : { ...range, limit: range.limit + PAGE_SIZE },
    )
  }
  const loadNewer = async (): Promise<void> => {
    if (range.before === undefined || !messages || isLoadingNewer.current) return
    isLoadingNewer.current = true
    // The new range must overlap the rendered one, or there would be no message to anchor the
    // scroll position.
    const next = await roost.getMessagesFrom(
      chat,
      messages.at(-1)?.sortKey ?? range.before,
      PAGE_SIZE + 1,
    )
    setRange({
      limit: Math.min(messages.length + PAGE_SIZE, RENDERED_MAX),
      before: next[PAGE_SIZE]?.sortKey,
    })
    isLoadingNewer.current = false
  }
  const checkScrollPosition = (): void => {
    const element = scroller.current
    // Skip loading while a panel hides the conversation on a small screen. Its height is then zero,
    // so it would appear to be scrolled near both ends.
    if (!element?.clientHeight) return
    // The newest message is at offset 0; older ones have negative offsets.
    const distanceFromEnd = -element.scrollTop
    setAtEnd(range.before === undefined && distanceFromEnd < AT_END_DISTANCE_PX)
    if (element.scrollHeight - element.clientHeight - distanceFromEnd < PREFETCH_DISTANCE_PX)
      loadOlder()
    if (distanceFromEnd < PREFETCH_DISTANCE_PX) attempt(loadNewer)
  }
  // Check after each load, because one page of messages may not fill the viewport.
  // biome-ignore lint/correctness/useExhaustiveDependencies: runs once per loaded page
  useEffect(checkScrollPosition, [messages])

  useEffect(() => {
    if (focusId === undefined) return
    scrollTarget.current = focusId
    shouldScrollToEnd.current = false
    attempt(async () => {
      const target = await roost.getMessage(chat, focusId)
      const next = target && (await roost.getMessagesFrom(chat, target.sortKey, PAGE_SIZE / 2 + 1))
      setRange({ limit: PAGE_SIZE, before: next?.[PAGE_SIZE / 2]?.sortKey })
    })
  }, [roost, chat, focusId])
  useLayoutEffect(() => {
    const targetElement =
      scrollTarget.current !== undefined &&
      scroller.current?.querySelector(`[data-local-id="${scrollTarget.current}"]`)
    if (!targetElement) return
    scrollTarget.current = undefined
    // Avoid `scrollIntoView`, which would also scroll the page that embeds `<roost-chat>`.
    if (shouldScrollToEnd.current) scroller.current?.scrollTo(0, 0)
    else if (scroller.current)
      scrollToCenter(scroller.current, targetElement.querySelector('mark') ?? targetElement)
    shouldScrollToEnd.current = false
    saveAnchor()
  })

  const scrollToEnd = useCallback(() => {
    attempt(async () => {
      const [newest] = await roost.getMessages(chat, 1)
      scrollTarget.current = newest?.localId
      shouldScrollToEnd.current = true
      setRange({ limit: PAGE_SIZE })
    })
  }, [roost, chat])
  const onScroll = (): void => {
    saveAnchor()
    checkScrollPosition()
  }
  return { messages, hasOlder, isAtEnd, scrollToEnd, onScroll }
}

/** Centers `target`. If it is taller than the viewport, shows its beginning instead. */
function scrollToCenter(scroller: HTMLElement, target: Element): void {
  const [viewport, box] = [scroller.getBoundingClientRect(), target.getBoundingClientRect()]
  const margin = Math.max((viewport.height - box.height) / 2, TOP_MARGIN_MIN_PX)
  scroller.scrollBy(0, box.top - viewport.top - margin)
}

/**
 * Keeps the message in the middle of the viewport in place as others are added or removed, and
 * returns a function that records that anchor. At the end of a chat there is no anchor, so the view
 * follows new messages.
 */
function useScrollAnchor(
  scroller: RefObject<HTMLElement | null>,
  includesNewest: boolean,
): () => void {
  const anchor = useRef<{ localId: string; top: number }>(undefined)
  const saveAnchor = useCallback(() => {
    anchor.current = undefined
    const element = scroller.current
    if (!element || (includesNewest && element.scrollTop > -AT_END_DISTANCE_PX)) return
    const { top, height } = element.getBoundingClientRect()
    const messages = [...element.querySelectorAll<HTMLElement>('[data-local-id]')]
    const middle = messages.find(
      (message) => message.getBoundingClientRect().bottom > top + height / 2,
    )
    if (middle)
      anchor.current = {
        localId: middle.dataset.localId ?? '',
        top: middle.getBoundingClientRect().top,
      }
  }, [scroller, includesNewest])
  useLayoutEffect(() => {
    const savedAnchor = anchor.current
    const message =
      savedAnchor && scroller.current?.querySelector(`[data-local-id="${savedAnchor.localId}"]`)
    if (!message) return
    const shiftPx = message.getBoundingClientRect().top - savedAnchor.top
    if (Math.abs(shiftPx) > 1) scroller.current?.scrollBy({ top: shiftPx })
  })
  return saveAnchor
}
