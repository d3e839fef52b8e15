/** Inline markup in message text: code, links, mentions, bold, italics and strikethrough. */

import { createContext, Fragment, type ReactNode, use } from 'react'
import { isEmoji } from 'roost-sdk-js'
import { fullUserLabel, shortName } from '../display_names'
import { affectsProfiles, roleOf, useGroup, useQuery, useRoost } from '../hooks'
import { strings } from '../i18n'

/**
 * Matches one span of markup. A span cannot contain its own delimiter, so matching takes linear
 * time. Doubled delimiters, as in `__init__.py`, are text. Links exclude invisible characters,
 * which could reorder or hide part of them.
 */
export const MARKUP = new RegExp(
  [
    /```\n?(?<block>(?:(?!```).)+)```/su,
    /`(?<code>[^`\n]+)`/u,
    /(?<link>(?:https?:\/\/|(?<![\p{L}\p{N}@./-])www\.(?=[\p{L}\p{N}]))[^\s<>"\p{C}]+)/u,
    /(?<![\p{L}\p{N}])@(?<mention>\+\d{7,15}|user\.[\w.-]{0,58}\w)\b/u,
    /(?<![\p{L}\p{N}\\])(?<styled>(?<!\*)\*(?!\s)[^*\n]+\*(?!\*)|(?<!_)_(?!\s)[^_\n]+_(?!_)|(?<!~)~(?!\s)[^~\n]+~(?!~))(?<!\s.)(?![\p{L}\p{N}])/u,
  ]
    .map(({ source }) => source)
    .join('|'),
  'gisu',
)

/** Renders text with its markup. A preview has no links or blocks, so it can be inside a link. */
export function FormattedText({
  text,
  isPreview,
}: {
  text: string
  isPreview?: boolean
}): ReactNode {
  const parts: ReactNode[] = []
  let end = 0
  for (const { 0: span, index, groups = {} } of text.matchAll(MARKUP)) {
    parts.push(
      text.slice(end, index),
      <Fragment key={index}>{renderSpan(groups, isPreview)}</Fragment>,
    )
    end = index + span.length
  }
  return [...parts, text.slice(end)]
}

/** Whether a text consists of one to three emoji. */
export function isOnlyEmoji(text: string): boolean {
  if (text.length > 64) return false
  const graphemes = [...new Intl.Segmenter().segment(text.replaceAll(' ', ''))]
  return (
    graphemes.length > 0 &&
    graphemes.length <= 3 &&
    graphemes.every(({ segment }) => isEmoji(segment))
  )
}

function renderSpan(
  { block, code, link, mention, styled = '' }: Partial<Record<string, string>>,
  isPreview = false,
): ReactNode {
  if (block || code)
    return (
      <code className={block?.includes('\n') && !isPreview ? 'block' : ''}>{block ?? code}</code>
    )
  if (link) return isPreview ? link : <Link text={link} />
  if (mention) return <Mention user={mention} />
  const Tag = styled.startsWith('*') ? 'strong' : styled.startsWith('_') ? 'em' : 's'
  return (
    <Tag>
      <FormattedText text={styled.slice(1, -1)} isPreview={isPreview} />
    </Tag>
  )
}

/** The chat whose text is being rendered. */
export const MentionChatContext = createContext('')

/** Names only the people in the chat, so that a sender cannot make this device look up others. */
function Mention({ user }: { user: string }): ReactNode {
  const chat = use(MentionChatContext)
  const isInChat = roleOf(useGroup(chat), user) !== undefined || user === chat
  const isMe = useRoost().account?.user === user
  const profile = useQuery(
    `${user} ${isInChat}`,
    async (roost) => (isInChat ? roost.getCachedProfile(user) : undefined),
    affectsProfiles([user]),
  )
  return (
    <bdi className={isMe ? 'mention own' : 'mention'} title={fullUserLabel(user)}>
      @{isMe ? strings.you : shortName(user, profile)}
    </bdi>
  )
}

function Link({ text }: { text: string }): ReactNode {
  const link = trimTrailingPunctuation(text)
  const url = /^www/i.test(link) ? `https://${link}` : link
  if (!/^https?:/i.test(url)) return text
  return (
    <>
      <a href={url} dir="ltr" target="_blank" rel="noreferrer noopener">
        {linkLabel(url)}
      </a>
      {text.slice(link.length)}
    </>
  )
}

/**
 * Returns the display text of a link. It shows the host that the browser will actually contact: in
 * Punycode, and without a username, which could pose as a host.
 */
function linkLabel(link: string): string {
  const [, authority = '', rest = ''] = /^https?:[/\\]+([^/\\?#]*)(.*)$/isu.exec(link) ?? []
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
