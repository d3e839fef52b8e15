import type { ReactNode } from 'react'

const LINK = /(https?:\/\/[^\s<>"]+[^\s<>".,;:!?)'])/

/** The text with its links. */
export function linked(text: string): ReactNode {
  return text.split(LINK).map((part, at) =>
    at % 2 === 0 ? (
      part
    ) : (
      <a key={at} href={part} target="_blank" rel="noreferrer noopener">
        {part.replace(/^https?:\/\//, '')}
      </a>
    ),
  )
}
