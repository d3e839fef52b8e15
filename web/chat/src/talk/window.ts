/**
 * The part of a long chat that is on the page. It moves with the person, so that the page is as fast with 50,000 messages as with 50, and
 * what the person reads stays where it is.
 */

import { type RefObject, useCallback, useEffect, useLayoutEffect, useRef, useState } from 'react'
import type { MessageEntry } from 'roost-client'
import { useMessages, useRoost } from '../roost'

/** How many messages are read at a time, and how many are on the page. */
const PAGE = 60
const SHOWN_MAX = 300
/** The next ones are read when the person is this close to the end of the page, in pixels. */
const NEAR = 800
/** Within this many pixels of the end, the view follows new messages. Further up, a button leads there. */
const AT_END = 32

interface Part {
  limit: number
  /** Only messages before this order are on the page. */
  before: number
}

export interface Window {
  messages?: MessageEntry[]
  hasOlder: boolean
  /** Whether the newest message can be seen. */
  isAtEnd: boolean
  goToEnd: () => void
  onScroll: () => void
}

/** `at` is the order of the message to show first: one that the person looks for, or the first that is unread. */
export function useWindow(chat: string, scroll: RefObject<HTMLElement | null>, at?: number): Window {
  const roost = useRoost()
  const [part, setPart] = useState<Part>({ limit: PAGE, before: Infinity })
  const [isAtEnd, setAtEnd] = useState(true)
  const messages = useMessages(chat, part.limit, part.before)
  const wanted = useRef(at)
  const wantsEnd = useRef(false)
  const isMoving = useRef(false)
  const hasOlder = messages !== undefined && messages.length >= part.limit
  const keep = useAnchor(scroll, part.before === Infinity)

  const older = (): void => {
    if (!hasOlder || !messages) return
    const dropped = part.limit >= SHOWN_MAX ? messages.at(-PAGE) : undefined
    setPart(dropped ? { ...part, before: dropped.order } : { ...part, limit: part.limit + PAGE })
  }
  const newer = async (): Promise<void> => {
    if (part.before === Infinity || !messages || isMoving.current) return
    isMoving.current = true
    // The new part must overlap with what is on the page, or no message is left to hold the position.
    const next = await roost.messagesFrom(chat, Math.min(part.before, (messages.at(-1)?.order ?? Infinity) + 1), PAGE)
    const last = next.at(-1)
    setPart({ limit: Math.min(messages.length + PAGE, SHOWN_MAX), before: last && next.length === PAGE ? last.order + 1 : Infinity })
    isMoving.current = false
  }
  const look = (): void => {
    const element = scroll.current
    // On a phone, a panel hides the conversation. It is then close to both of its ends.
    if (!element?.clientHeight) return
    // The newest message is at 0, and older ones have negative positions.
    const fromEnd = -element.scrollTop
    setAtEnd(part.before === Infinity && fromEnd < AT_END)
    if (element.scrollHeight - element.clientHeight - fromEnd < NEAR) older()
    if (fromEnd < NEAR) void newer()
  }
  // A page of messages may be shorter than the window.
  useEffect(look, [messages])

  useEffect(() => {
    if (at === undefined) return
    wanted.current = at
    wantsEnd.current = false
    void roost.messagesFrom(chat, at, PAGE / 2).then((next) => {
      const last = next.at(-1)
      setPart({ limit: PAGE, before: last && next.length === PAGE / 2 ? last.order + 1 : Infinity })
    })
  }, [roost, chat, at])
  useLayoutEffect(() => {
    const found = wanted.current !== undefined && scroll.current?.querySelector(`[data-order="${wanted.current}"]`)
    if (!found) return
    wanted.current = undefined
    // `scrollIntoView` would also scroll the page around the element.
    const middleOf = (box: DOMRect): number => box.top + box.height / 2
    if (wantsEnd.current) scroll.current?.scrollTo(0, 0)
    else scroll.current?.scrollBy(0, middleOf(found.getBoundingClientRect()) - middleOf(scroll.current.getBoundingClientRect()))
    wantsEnd.current = false
    keep()
  })

  const goToEnd = useCallback(() => {
    void roost.messages(chat, 1).then(([newest]) => {
      wanted.current = newest?.order
      wantsEnd.current = true
      setPart({ limit: PAGE, before: Infinity })
    })
  }, [roost, chat])
  const onScroll = (): void => {
    keep()
    look()
  }
  return { messages, hasOlder, isAtEnd, goToEnd, onScroll }
}

/**
 * Keeps the message in the middle where it is when others come or go. Returns the function that notes which one it is. At the end of a chat,
 * people want to see the newest message instead.
 */
function useAnchor(scroll: RefObject<HTMLElement | null>, hasEnd: boolean): () => void {
  const anchor = useRef<{ order: string; top: number }>(undefined)
  const keep = useCallback(() => {
    anchor.current = undefined
    const element = scroll.current
    if (!element || (hasEnd && element.scrollTop > -AT_END)) return
    const { top, height } = element.getBoundingClientRect()
    const messages = [...element.querySelectorAll<HTMLElement>('[data-order]')]
    const middle = messages.find((message) => message.getBoundingClientRect().bottom > top + height / 2)
    if (middle) anchor.current = { order: middle.dataset.order ?? '', top: middle.getBoundingClientRect().top }
  }, [scroll, hasEnd])
  useLayoutEffect(() => {
    const before = anchor.current
    const message = before && scroll.current?.querySelector(`[data-order="${before.order}"]`)
    if (!message) return
    const moved = message.getBoundingClientRect().top - before.top
    if (Math.abs(moved) > 1) scroll.current?.scrollBy({ top: moved })
  })
  return keep
}
