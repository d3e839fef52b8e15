/** Keeps the keyboard focus within a part of the page. */

import { type RefObject, useEffect } from 'react'

/**
 * When the focused element within `container` is removed, such as a search field or the recorder,
 * moves the focus to the first of `selectors` that matches. Browsers reset it to the page's start.
 */
export function useFocusFallback(
  container: RefObject<HTMLElement | null>,
  selectors: string[],
): void {
  useEffect(() => {
    const element = container.current
    if (!element) return
    let focused: Node | undefined
    const remember = ({ target }: Event): void => {
      focused = target as Node
    }
    const observer = new MutationObserver(() => {
      if (!focused || focused.isConnected) return
      focused = undefined
      if (document.activeElement !== document.body) return
      const candidates = selectors.map((selector) => element.querySelector<HTMLElement>(selector))
      candidates.find(Boolean)?.focus({ preventScroll: true })
    })
    element.addEventListener('focusin', remember)
    observer.observe(element, { childList: true, subtree: true })
    return () => {
      element.removeEventListener('focusin', remember)
      observer.disconnect()
    }
  }, [container, selectors])
}
