import type { KeyboardEvent } from 'react'

/** Moves the focus through the rows of a list with the arrow keys. It begins at the last row. */
export const arrows =
  (selector: string) =>
  (event: KeyboardEvent<HTMLElement>): void => {
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key]
    if (!step) return
    const rows = [...event.currentTarget.querySelectorAll<HTMLElement>(selector)]
    const at = rows.findIndex((row) => row.contains(event.target as Node))
    rows[at < 0 ? rows.length - 1 : at + step]?.focus()
    event.preventDefault()
    event.stopPropagation()
  }
