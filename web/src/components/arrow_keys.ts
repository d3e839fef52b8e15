import type { KeyboardEvent } from 'react'

/**
 * Returns a key handler that moves focus through a list with the arrow keys. If focus is not in a
 * row yet, it moves to the last row.
 */
export const arrowKeyNavigation =
  (selector: string) =>
  (event: KeyboardEvent<HTMLElement>): void => {
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key]
    // A row's dialog has its own use for the keys.
    const dialog = (event.target as Element).closest('dialog')
    if (!step || (dialog && !dialog.contains(event.currentTarget))) return
    const rows = [...event.currentTarget.querySelectorAll<HTMLElement>(selector)]
    const index = rows.findIndex((row) => row.contains(event.target as Node))
    rows[index < 0 ? rows.length - 1 : index + step]?.focus()
    event.preventDefault()
    event.stopPropagation()
  }
