/** Right-click, long press and swipe on a list item. */

import { type DOMAttributes, type SyntheticEvent, useRef } from 'react'

const LONG_PRESS_MS = 450
/** A finger that moves less than this is still pressing. */
const SLOP_PX = 10
/** Length of a complete swipe. */
const SWIPE_PX = 56

interface Gesture {
  x: number
  y: number
  type: 'press' | 'long-press' | 'scroll' | 'swipe'
  distancePx: number
  timer: ReturnType<typeof setTimeout>
}

const isInside = ({ target }: SyntheticEvent, selector: string): boolean =>
  (target as Element).closest(selector) !== null

/** Returns event handlers. During a swipe, the element's `--swipe` goes from 0 to 1. */
export function useGestures(onMenu: () => void, onSwipe?: () => void): DOMAttributes<HTMLElement> {
  const gesture = useRef<Gesture>(undefined)
  const reset = ({ currentTarget }: SyntheticEvent<HTMLElement>): void => {
    clearTimeout(gesture.current?.timer)
    gesture.current = undefined
    currentTarget.style.removeProperty('--swipe')
  }
  return {
    onContextMenu(event) {
      // The browser's own menu is needed to copy a link or selected text, and to paste.
      const selection = getSelection()
      const hasSelection =
        selection?.isCollapsed === false && selection.containsNode(event.currentTarget, true)
      if (hasSelection || isInside(event, 'a[target], dialog input')) return
      event.preventDefault()
      if (!isInside(event, 'dialog')) onMenu()
    },
    onTouchStart(event) {
      reset(event)
      const [touch, secondTouch] = Array.from(event.touches)
      if (!touch || secondTouch || isInside(event, 'dialog, input, video')) return
      const timer = setTimeout(() => {
        if (gesture.current) gesture.current.type = 'long-press'
        onMenu()
      }, LONG_PRESS_MS)
      gesture.current = { x: touch.clientX, y: touch.clientY, type: 'press', distancePx: 0, timer }
    },
    onTouchMove({ touches, currentTarget }) {
      const [current, touch] = [gesture.current, touches[0]]
      if (!current || !touch) return
      const forwardPx = (touch.clientX - current.x) * (currentTarget.matches(':dir(rtl)') ? -1 : 1)
      const verticalPx = Math.abs(touch.clientY - current.y)
      if (current.type === 'press' && Math.hypot(forwardPx, verticalPx) > SLOP_PX) {
        clearTimeout(current.timer)
        current.type = onSwipe && forwardPx > 2 * verticalPx ? 'swipe' : 'scroll'
      }
      if (current.type !== 'swipe') return
      current.distancePx = Math.max(0, Math.min(forwardPx, SWIPE_PX))
      currentTarget.style.setProperty('--swipe', `${current.distancePx / SWIPE_PX}`)
    },
    onTouchEnd(event) {
      // Lifting the finger that opened the menu must not close it.
      if (gesture.current?.type === 'long-press' && event.cancelable) event.preventDefault()
      if (gesture.current?.distancePx === SWIPE_PX) onSwipe?.()
      reset(event)
    },
    onTouchCancel: reset,
  }
}
