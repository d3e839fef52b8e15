import { type ReactNode, useState } from 'react'
import { flushSync } from 'react-dom'
import { excerpt } from '../excerpt'
import { strings } from '../i18n'
import { useRoute } from '../routes'
import { FormattedText, MARKUP } from './formatted_text'

/**
 * Initially displayed length of a message, in UTF-16 code units. Each "Read more" quadruples it.
 */
const INITIAL_LENGTH = 1_500

/** Matches a long run of combining marks, which takes the browser quadratic time to lay out. */
const STACKED_MARKS = /\p{M}{8}/u

/**
 * Renders message text with its formatting. `isExpanded` shows the full text, unless it contains a
 * long run of combining marks.
 */
export function MessageText({
  text,
  isExpanded,
}: {
  text: string
  isExpanded?: boolean
}): ReactNode {
  const [length, setLength] = useState(INITIAL_LENGTH)
  if (isExpanded && !STACKED_MARKS.test(text)) return <TextWithMatch text={text} />
  if (text.length <= length) return format(text)
  // Do not make a truncated URL clickable, because it would point to the wrong address.
  const [start = '', truncatedLink = ''] = excerpt(text, length).split(
    /((?:https?:\/\/|www\.)\S*)$/i,
  )
  return (
    <>
      {format(start)}
      {truncatedLink}{' '}
      <button
        type="button"
        className="link-button"
        onClick={({ currentTarget }) =>
          preserveScrollTop(currentTarget.parentElement, () => setLength(4 * length))
        }
      >
        {strings.readMore}
      </button>
    </>
  )
}

/** Renders the text and highlights the search match that the current route specifies. */
function TextWithMatch({ text }: { text: string }): ReactNode {
  const route = useRoute()
  if (route.type !== 'chat' || !route.match) return format(text)
  let [start, end] = route.match
  // Highlight markup as a whole. Each part of a split link would point to the wrong address.
  for (const { 0: span, index } of text.matchAll(MARKUP)) {
    if (index < end && start < index + span.length)
      [start, end] = [Math.min(start, index), Math.max(end, index + span.length)]
  }
  return (
    <>
      {format(text.slice(0, start))}
      <mark>{format(text.slice(start, end))}</mark>
      {format(text.slice(end))}
    </>
  )
}

/**
 * Keeps the top of a message in place while it expands. The timeline is anchored at the bottom, so
 * the message would otherwise grow upward, away from the line being read.
 */
function preserveScrollTop(element: HTMLElement | null, grow: () => void): void {
  const previousTop = element?.getBoundingClientRect().top ?? 0
  flushSync(grow)
  element?.closest('.scroller')?.scrollBy(0, element.getBoundingClientRect().top - previousTop)
}

const format = (text: string): ReactNode => <FormattedText text={text} />
