import { type ReactNode, useState } from 'react'
import { flushSync } from 'react-dom'
import { excerpt } from '../excerpt'
import { words } from '../words'

/** Length of a message that is shown at first, in UTF-16 code units. Each "Read more" shows four times as much. */
const FIRST_LENGTH = 1_500

/** A link has no invisible characters, which could reorder or hide a part of it. */
const LINK = /(https?:\/\/[^\s<>"\p{C}]+)/u

/** The layout of a run of combining marks takes quadratic time. */
const STACKED_MARKS = /\p{M}{8}/u

/** The text of a message, with its links. `isExpanded` shows all of it, if that is safe. */
export function MessageText({ text, isExpanded }: { text: string; isExpanded?: boolean }): ReactNode {
  const [length, setLength] = useState(FIRST_LENGTH)
  if (text.length <= length || (isExpanded && !STACKED_MARKS.test(text))) return linked(text)
  // A link that is cut off would lead elsewhere.
  const [start = '', cutLink = ''] = excerpt(text, length).split(/(https?:\/\/\S*)$/)
  return (
    <>
      {linked(start)}
      {cutLink}{' '}
      <button type="button" className="as-link" onClick={({ currentTarget }) => keepingTop(currentTarget.parentElement, () => setLength(4 * length))}>
        {words.readMore}
      </button>
    </>
  )
}

/** The conversation is anchored at its bottom, so a message would grow upwards, away from the line that the user reads. */
function keepingTop(element: HTMLElement | null, grow: () => void): void {
  const before = element?.getBoundingClientRect().top ?? 0
  flushSync(grow)
  element?.closest('.scroll')?.scrollBy(0, element.getBoundingClientRect().top - before)
}

function linked(text: string): ReactNode {
  return text.split(LINK).flatMap((part, at) => {
    if (at % 2 === 0) return [part]
    const link = withoutPunctuation(part)
    const anchor = (
      <a key={at} href={link} dir="ltr" target="_blank" rel="noreferrer noopener">
        {labelOf(link)}
      </a>
    )
    return [anchor, part.slice(link.length)]
  })
}

/** Shows the host that the browser will contact: in Punycode, and without a user name that could pose as one. */
function labelOf(link: string): string {
  const [, authority = '', rest = ''] = /^https?:[/\\]+([^/\\?#]*)(.*)$/su.exec(link) ?? []
  return (URL.canParse(link) && authority ? new URL(link).host : authority) + rest
}

/** Removes the punctuation of the sentence from the end. A parenthesis stays if the link has opened it. */
function withoutPunctuation(link: string): string {
  let unmatched = link.split(')').length - link.split('(').length
  let end = link.length
  while (".,;:!?'".includes(link.charAt(end - 1)) || (link[end - 1] === ')' && unmatched-- > 0)) end -= 1
  return link.slice(0, end)
}
