import { type ReactNode, useState } from 'react'
import { flushSync } from 'react-dom'
import { excerpt } from '../excerpt'
import { strings } from '../i18n'
import { useRoute } from '../routes'

/**
 * Initially displayed length of a message, in UTF-16 code units. Each "Read more" quadruples it.
 */
const INITIAL_LENGTH = 1_500

/** Matches a URL. Excludes invisible characters, which could reorder or hide part of a link. */
const LINK = /(https?:\/\/[^\s<>"\p{C}]+)/u

/** Matches a long run of combining marks, which takes the browser quadratic time to lay out. */
const STACKED_MARKS = /\p{M}{8}/u

/**
 * Renders message text with clickable links. `isExpanded` shows the full text, unless it contains a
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
  if (text.length <= length) return linkify(text)
  // Do not make a truncated URL clickable, because it would point to the wrong address.
  const [start = '', truncatedLink = ''] = excerpt(text, length).split(/(https?:\/\/\S*)$/)
  return (
    <>
      {linkify(start)}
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
  if (route.type !== 'chat' || !route.match) return linkify(text)
  let [start, end] = route.match
  // Highlight a link as a whole, because each part of a split link would point to the wrong
  // address.
  for (const { 0: link, index } of text.matchAll(new RegExp(LINK, 'gu'))) {
    if (index < end && start < index + link.length)
      [start, end] = [Math.min(start, index), Math.max(end, index + link.length)]
  }
  return (
    <>
      {linkify(text.slice(0, start))}
      <mark>{linkify(text.slice(start, end))}</mark>
      {linkify(text.slice(end))}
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

function linkify(text: string): ReactNode {
  return text.split(LINK).flatMap((part, index) => {
    if (index % 2 === 0) return [part]
    const link = trimTrailingPunctuation(part)
    const anchor = (
      // biome-ignore lint/suspicious/noArrayIndexKey: a link can occur twice, and links never reorder
      <a key={index} href={link} dir="ltr" target="_blank" rel="noreferrer noopener">
        {linkLabel(link)}
      </a>
    )
    return [anchor, part.slice(link.length)]
  })
}

/**
 * Returns the display text of a link. It shows the host that the browser will actually contact: in
 * Punycode, and without a username, which could pose as a host.
 */
function linkLabel(link: string): string {
  const [, authority = '', rest = ''] = /^https?:[/\\]+([^/\\?#]*)(.*)$/su.exec(link) ?? []
  return (URL.canParse(link) && authority ? new URL(link).host : authority) + rest
}

/**
 * Strips trailing sentence punctuation. A closing parenthesis is kept if the link contains the
 * opening one.
 */
function trimTrailingPunctuation(link: string): string {
  let unmatchedParens = link.split(')').length - link.split('(').length
  let end = link.length
  while (
    ".,;:!?'".includes(link.charAt(end - 1)) ||
    (link[end - 1] === ')' && unmatchedParens-- > 0)
  )
    end -= 1
  return link.slice(0, end)
}
