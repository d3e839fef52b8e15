/** The menu of a message or chat row, which stays in place while the rest of the page is dimmed. */

import { type ReactNode, useLayoutEffect, useRef } from 'react'
import { attempt } from '../attempt'
import { arrowKeyNavigation } from './arrow_keys'
import { Icon } from './icon'

/** Gap between the menu and both its anchor and the window edges. */
const GAP_PX = 8

export interface MenuItem {
  icon: string
  name: string
  isDestructive?: boolean
  onPress: () => unknown
}

/** Must be a sibling of its anchor. Pressing any button inside closes it. */
export function ContextMenu(props: {
  label: string
  items: MenuItem[]
  children?: ReactNode
  onClose: () => void
}): ReactNode {
  const { label, items, children, onClose } = props
  const dialog = useRef<HTMLDialogElement>(null)
  useLayoutEffect(() => {
    const place = (): void => {
      if (dialog.current) placeNextToAnchor(dialog.current)
    }
    dialog.current?.showModal()
    place()
    // Opening the menu closes the on-screen keyboard, which can resize the window.
    addEventListener('resize', place)
    return () => removeEventListener('resize', place)
  }, [])
  return (
    <dialog
      ref={dialog}
      className="context-menu"
      aria-label={label}
      onClose={onClose}
      onKeyDown={arrowKeyNavigation('button')}
      onClickCapture={({ currentTarget }) => currentTarget.close()}
    >
      {children}
      <ul className="menu">
        {items.map(({ icon, name, isDestructive, onPress }) => (
          <li key={name}>
            <button
              type="button"
              className={isDestructive ? 'row danger' : 'row'}
              onClick={() => attempt(onPress)}
            >
              <Icon name={icon} />
              <span>{name}</span>
            </button>
          </li>
        ))}
      </ul>
    </dialog>
  )
}

/** Places the menu below or above its anchor, and passes the anchor's position to CSS. */
function placeNextToAnchor(dialog: HTMLDialogElement): void {
  const anchor = dialog.parentElement?.querySelector('.bubble, .chat-item')
  if (!anchor) return
  const { top, bottom, left, right, width, height } = anchor.getBoundingClientRect()
  const { offsetWidth, offsetHeight } = dialog
  const y =
    bottom + offsetHeight + 2 * GAP_PX < innerHeight ? bottom + GAP_PX : top - offsetHeight - GAP_PX
  const isLeftAligned = (anchor.closest('.outgoing') === null) === (document.dir !== 'rtl')
  const x = isLeftAligned ? left : right - offsetWidth
  const clamp = (position: number, max: number): number =>
    Math.max(GAP_PX, Math.min(position, max - GAP_PX))
  const geometry = {
    x: clamp(x, innerWidth - offsetWidth),
    y: clamp(y, innerHeight - offsetHeight),
    top,
    left,
    width,
    height,
  }
  for (const [name, pixels] of Object.entries(geometry))
    dialog.style.setProperty(`--${name}`, `${pixels}px`)
  dialog.style.setProperty('--corners', getComputedStyle(anchor).borderRadius)
}
