/**
 * Windowing for long chats. Only a slice of the messages is rendered, so a chat with 50,000
 * messages is as fast as one with 50, and the scroll position is preserved as the slice moves.
 */

import { type RefObject, useCallback, useEffect, useLayoutEffect, useRef, useState } from 'react'
import type { MessageView } from 'roost-sdk-js'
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
  /** Only messages before this sort key are rendered. */
  before: number
}

export interface MessageWindow {
  messages?: MessageView[]
  hasOlder: boolean
  /** Whether the newest message is visible. */
  isAtEnd: boolean
  scrollToEnd: () => void
  onScroll: () => void
}

/** `focusSortKey` is the message to show first: a search result or the first unread message. */
export function useMessageWindow(
  chat: string,
  scroller: RefObject<HTMLElement | null>,
  focusSortKey?: number,
): MessageWindow {
  const roost = useRoost()
  const [range, setRange] = useState<WindowRange>({ limit: PAGE_SIZE, before: Infinity })
  const [isAtEnd, setAtEnd] = useState(true)
  const messages = useMessages(chat, range.limit, range.before)
  const scrollTarget = useRef(focusSortKey)
  const shouldScrollToEnd = useRef(false)
  const isLoadingNewer = useRef(false)
  const hasOlder = messages !== undefined && messages.length >= range.limit
  const saveAnchor = useScrollAnchor(scroller, range.before === Infinity)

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
    if (range.before === Infinity || !messages || isLoadingNewer.current) return
    isLoadingNewer.current = true
    // The new range must overlap the rendered one, or there would be no message to anchor the
    // scroll position.
    const next = await roost.getMessagesFrom(
      chat,
      Math.min(range.before, (messages.at(-1)?.sortKey ?? Infinity) + 1),
      PAGE_SIZE,
    )
    const last = next.at(-1)
    setRange({
      limit: Math.min(messages.length + PAGE_SIZE, RENDERED_MAX),
      before: last && next.length === PAGE_SIZE ? last.sortKey + 1 : Infinity,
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
    setAtEnd(range.before === Infinity && distanceFromEnd < AT_END_DISTANCE_PX)
    if (element.scrollHeight - element.clientHeight - distanceFromEnd < PREFETCH_DISTANCE_PX)
      loadOlder()
    if (distanceFromEnd < PREFETCH_DISTANCE_PX) void loadNewer()
  }
  // Check after each load, because one page of messages may not fill the viewport.
  // biome-ignore lint/correctness/useExhaustiveDependencies: runs once per loaded page
  useEffect(checkScrollPosition, [messages])

  useEffect(() => {
    if (focusSortKey === undefined) return
    scrollTarget.current = focusSortKey
    shouldScrollToEnd.current = false
    void roost.getMessagesFrom(chat, focusSortKey, PAGE_SIZE / 2).then((next) => {
      const last = next.at(-1)
      setRange({
        limit: PAGE_SIZE,
        before: last && next.length === PAGE_SIZE / 2 ? last.sortKey + 1 : Infinity,
      })
    })
  }, [roost, chat, focusSortKey])
  useLayoutEffect(() => {
    const targetElement =
      scrollTarget.current !== undefined &&
      scroller.current?.querySelector(`[data-sort-key="${scrollTarget.current}"]`)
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
    void roost.getMessages(chat, 1).then(([newest]) => {
      scrollTarget.current = newest?.sortKey
      shouldScrollToEnd.current = true
      setRange({ limit: PAGE_SIZE, before: Infinity })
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
  const anchor = useRef<{ sortKey: string; top: number }>(undefined)
  const saveAnchor = useCallback(() => {
    anchor.current = undefined
    const element = scroller.current
    if (!element || (includesNewest && element.scrollTop > -AT_END_DISTANCE_PX)) return
    const { top, height } = element.getBoundingClientRect()
    const messages = [...element.querySelectorAll<HTMLElement>('[data-sort-key]')]
    const middle = messages.find(
      (message) => message.getBoundingClientRect().bottom > top + height / 2,
    )
    if (middle)
      anchor.current = {
        sortKey: middle.dataset.sortKey ?? '',
        top: middle.getBoundingClientRect().top,
      }
  }, [scroller, includesNewest])
  useLayoutEffect(() => {
    const savedAnchor = anchor.current
    const message =
      savedAnchor && scroller.current?.querySelector(`[data-sort-key="${savedAnchor.sortKey}"]`)
    if (!message) return
    const shiftPx = message.getBoundingClientRect().top - savedAnchor.top
    if (Math.abs(shiftPx) > 1) scroller.current?.scrollBy({ top: shiftPx })
  })
  return saveAnchor
}
