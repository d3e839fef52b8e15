/** The chat list, with search. */

import { memo, type ReactNode, useState } from 'react'
import { type Chat, getText, isGroup, isImage, type Message, mediaKind } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { baseUrl } from '../base_url'
import { arrowKeyNavigation } from '../components/arrow_keys'
import { Avatar } from '../components/avatar'
import { Banners } from '../components/banners'
import { ContextMenu } from '../components/context_menu'
import { useGestures } from '../components/gestures'
import { Brand, Icon, IconButton } from '../components/icon'
import { StatusTick } from '../components/status_tick'
import { FormattedText, MentionChatContext } from '../conversation/formatted_text'
import { isSystemEvent, useSystemEventText } from '../conversation/system_events'
import { displayName, matchesQuery, shortName } from '../display_names'
import { elementStrings } from '../element/strings'
import { excerpt, previewText } from '../excerpt'
import { isExposed } from '../exposure'
import { useChat, useContacts, useProfile, useQuery, useRoost } from '../hooks'
import { formatListTime, strings } from '../i18n'
import { chatPath, navigate, panelPath, searchResultPath } from '../routes'
import { useChatOptions } from './chat_options'
import { type ChatPages, PAGE_SIZE, useAllChats, useChatPages } from './chat_pages'

export function ChatList(props: {
  current?: string
  isArchive: boolean
  typing: ReadonlyMap<string, string>
  /** The start of the current day. */
  today: number
}): ReactNode {
  const { current, isArchive, typing, today } = props
  const [query, setQuery] = useState('')
  const inbox = useChatPages(PAGE_SIZE, false)
  const archive = useChatPages(PAGE_SIZE, true)
  const { chats = [], loadMore } = (isArchive ? archive : inbox) ?? {}
  const archiveLink = !isArchive && inbox && archive && <ArchiveLink {...archive} />
  // The end of a long list moves away with each page that loads.
  const isLong = chats.length >= PAGE_SIZE || loadMore !== undefined
  return (
    <>
      <header>
        <h1 className="brand">{IS_EMBEDDED ? strings.chats : <Brand />}</h1>
        <IconButton icon="new" label={strings.newChat} onPress={() => navigate(panelPath('new'))} />
        <IconButton
          icon="more"
          label={strings.settings}
          onPress={() => navigate(panelPath('settings'))}
        />
      </header>
      <label className="search">
        <Icon name="search" />
        <span className="visually-hidden">{strings.search}</span>
        <input
          type="search"
          placeholder={strings.search}
          value={query}
          onChange={(event) => setQuery(event.target.value)}
        />
      </label>
      <Banners />
      {query.trim() ? (
        <SearchResults query={query.trim()} current={current} today={today} />
      ) : [inbox, archive].every((pages) => pages?.chats.length === 0 && !pages.loadMore) ? (
        <EmptyChatList />
      ) : (
        <ul className="chat-list" onKeyDown={arrowKeyNavigation('.chat-item')}>
          {isArchive && (
            <li>
              {/* biome-ignore lint/a11y/useValidAnchor: "#" is the route of the chat list */}
              <a className="chat-item archive-link" href="#">
                <Icon name="back" flipInRtl />
                <span>{strings.archived}</span>
              </a>
            </li>
          )}
          {isLong && archiveLink}
          {chats.map((chat) => (
            <ChatListItem
              key={chat.id}
              chat={chat}
              isCurrent={chat.id === current}
              typing={typing.get(chat.id)}
              today={today}
            />
          ))}
          {loadMore && <ListEnd onNear={loadMore} />}
          {!isLong && archiveLink}
        </ul>
      )}
    </>
  )
}

/** Calls `onNear` when the user has scrolled to within a screen of this row. */
function ListEnd({ onNear }: { onNear: () => void }): ReactNode {
  const observe = (row: HTMLLIElement): (() => void) => {
    const observer = new IntersectionObserver(
      (entries) => entries.at(-1)?.isIntersecting && onNear(),
      { root: row.parentElement, rootMargin: '100%' },
    )
    observer.observe(row)
    return () => observer.disconnect()
  }
  return <li ref={observe} aria-hidden="true" />
}

function ArchiveLink({ chats, loadMore }: ChatPages): ReactNode {
  if (chats.length === 0 && !loadMore) return null
  const unreadChats = chats.filter(({ unread }) => unread > 0)
  return (
    <li>
      <a className="chat-item archive-link" href="#archive">
        <Icon name="archive" />
        <span>{strings.archived}</span>
        {unreadChats.length > 0 ? (
          <UnreadBadge
            count={unreadChats.reduce((sum, { unread }) => sum + unread, 0)}
            isMuted={unreadChats.every(({ isMuted }) => isMuted)}
          />
        ) : (
          <span className="numeric">
            {chats.length}
            {loadMore && '+'}
          </span>
        )}
      </a>
    </li>
  )
}

/** A row renders again only if its chat has changed, or if `today` changes the format of its time. */
const ChatListItem = memo(function ChatListItem(props: {
  chat: Chat
  isCurrent: boolean
  typing?: string
  today: number
}): ReactNode {
  const { chat, isCurrent, typing } = props
  const { id, profile, unread, isPinned, isMuted, lastMessage, timestampMs } = chat
  const roost = useRoost()
  const [isMenuOpen, setMenuOpen] = useState(false)
  const gestures = useGestures(() => setMenuOpen(true))
  const { options, dialog } = useChatOptions(chat)
  const markRead = {
    icon: 'select',
    name: strings.markRead,
    onPress: () => roost.markRead(id),
  }
  const menuLabel = strings.chatMenu(displayName(id, profile))
  return (
    <li className="chat-row" {...gestures}>
      <a
        className={unread > 0 ? 'chat-item unread' : 'chat-item'}
        href={chatPath(id)}
        aria-current={isCurrent ? 'page' : undefined}
      >
        <Avatar id={id} profile={profile} />
        <span className="name">
          <bdi className="truncate">{displayName(id, profile)}</bdi>
          {isPinned && <Icon name="pin" label={strings.pinned} />}
          {isMuted && <Icon name="mute" label={strings.muted} />}
        </span>
        <time>{timestampMs > 0 && formatListTime(timestampMs)}</time>
        <span className="preview">
          <span className="truncate" dir="auto">
            {typing ? (
              <span className="highlight">
                <TypingLabel chat={id} user={typing} />
              </span>
            ) : chat.encryption === 'newKey' || chat.encryption === 'downgraded' ? (
              <span className="highlight">{strings.sendingPaused}</span>
            ) : chat.draft ? (
              <>
                <span className="highlight">{strings.draft}</span> {excerpt(chat.draft)}
              </>
            ) : (
              <>
                {chat.isMessageRequest && !chat.hasLeft && isGroup(id) && (
                  <span className="highlight">
                    {strings.request}
                    {lastMessage && ': '}
                  </span>
                )}
                {lastMessage && isExposed(lastMessage, chat.encryption) && (
                  <span className="highlight">{strings.encryptionOff}: </span>
                )}
                {lastMessage && <MessagePreview message={lastMessage} />}
              </>
            )}
          </span>
        </span>
        {unread > 0 && <UnreadBadge count={unread} isMuted={isMuted} />}
      </a>
      <IconButton icon="more" label={menuLabel} isPointerOnly onPress={() => setMenuOpen(true)} />
      {isMenuOpen && (
        <ContextMenu
          label={menuLabel}
          items={unread > 0 ? [markRead, ...options] : options}
          onClose={() => setMenuOpen(false)}
        />
      )}
      {dialog}
    </li>
  )
})

export function TypingLabel({ chat, user }: { chat: string; user: string }): ReactNode {
  const name = shortName(user, useProfile(user))
  return isGroup(chat) ? strings.memberIsTyping(name) : strings.isTyping
}

export function UnreadBadge({ count, isMuted }: { count: number; isMuted?: boolean }): ReactNode {
  return (
    <span className={isMuted ? 'badge muted' : 'badge'}>
      <span aria-hidden="true">{count}</span>
      <span className="visually-hidden">{strings.unread(count)}</span>
    </span>
  )
}

const FILE_ICONS = { voice: 'mic', audio: 'sound', video: 'play', other: 'file' }

/** One-line preview of the last message. */
function MessagePreview({ message }: { message: Message }): ReactNode {
  const { content, isOwn, status, chat, author } = message
  if (isSystemEvent(content)) return <EventPreview message={message} />
  if (content.type === 'unsupported' || content.type === 'undecryptable')
    return strings[content.type]
  if (content.type === 'deleted' || content.type === 'redacted')
    return content.type === 'deleted' && content.isBySelf ? strings.youDeleted : strings.deleted
  return (
    <>
      {isOwn && (
        <span className="preview-icon">
          {status?.type === 'rejected' ||
          status?.type === 'expired' ||
          status?.type === 'unknown' ? (
            <Icon name="alert" label={strings.notDelivered} />
          ) : (
            <StatusTick status={status} />
          )}
        </span>
      )}
      {isGroup(chat) && !isOwn && <Author id={author} />}
      {content.type === 'file' && (
        <span className="preview-icon">
          <Icon
            name={isImage(content.file) ? 'photo' : FILE_ICONS[mediaKind(content.file) ?? 'other']}
          />
        </span>
      )}
      <MentionChatContext value={chat}>
        <FormattedText text={previewText(content, !isOwn)} isPreview />
      </MentionChatContext>
    </>
  )
}

function Author({ id }: { id: string }): ReactNode {
  return <b>{shortName(id, useProfile(id))}: </b>
}

const EventPreview = ({ message }: { message: Message }): ReactNode => useSystemEventText(message)

function SearchResults(props: { query: string; current?: string; today: number }): ReactNode {
  const { query, current, today } = props
  const chats = useAllChats().filter(({ profile }) => matchesQuery(profile, query))
  const contacts = useContacts().filter(
    (profile) => matchesQuery(profile, query) && !chats.some(({ id }) => id === profile.id),
  )
  const hasPeople = chats.length + contacts.length > 0
  const messages = useQuery(
    `search ${query}`,
    (roost, signal) => roost.search(query, SEARCH_RESULTS_MAX, undefined, signal),
    (event) => event.type === 'changed' && event.chats.length > 0,
  )
  return (
    // biome-ignore lint/a11y/noStaticElementInteractions: handles keys that bubble up from links
    <div className="chat-list" onKeyDown={arrowKeyNavigation('.chat-item')}>
      {hasPeople && <h2 className="section-title">{strings.people}</h2>}
      <ul>
        {chats.map((chat) => (
          <ChatListItem key={chat.id} chat={chat} isCurrent={chat.id === current} today={today} />
        ))}
        {contacts.map(({ id }) => (
          <ContactResult key={id} id={id} isCurrent={id === current} today={today} />
        ))}
      </ul>
      {messages && messages.length > 0 && <h2 className="section-title">{strings.messages}</h2>}
      <ul>
        {messages?.map((message) => (
          <MessageResult
            key={`${message.chat} ${message.localId}`}
            message={message}
            query={query}
          />
        ))}
      </ul>
      {!hasPeople && messages?.length === 0 && <p className="hint">{strings.noResults}</p>}
    </div>
  )
}

const SEARCH_RESULTS_MAX = 50

function ContactResult({
  id,
  ...props
}: {
  id: string
  isCurrent: boolean
  today: number
}): ReactNode {
  const chat = useChat(id)
  return chat && <ChatListItem chat={chat} {...props} />
}

function MessageResult({ message, query }: { message: Message; query: string }): ReactNode {
  const profile = useProfile(message.chat)
  const text = getText(message.content)
  const [start, end] = findMatch(text, query)
  const snippetStart = Math.max(0, start - 20)
  return (
    <li>
      <a className="chat-item" href={searchResultPath(message.chat, message.localId, [start, end])}>
        <Avatar id={message.chat} profile={profile} />
        <span className="name">
          <bdi className="truncate">{displayName(message.chat, profile)}</bdi>
        </span>
        <time>{formatListTime(message.timestampMs)}</time>
        <span className="preview">
          <span className="truncate" dir="auto">
            {snippetStart > 0 && '…'}
            {text.slice(snippetStart, start)}
            {end > 0 && <mark>{text.slice(start, end)}</mark>}
            {excerpt(text.slice(end))}
          </span>
        </span>
      </a>
    </li>
  )
}

/**
 * Returns the start and end offsets of the query in `text`, falling back to any one word of the
 * query. The range is empty if the text matches only when accents are ignored.
 */
export function findMatch(text: string, query: string): [number, number] {
  const lowercase = text.toLocaleLowerCase()
  for (const term of [query, ...query.split(/\s+/)]) {
    const start = lowercase.indexOf(term.toLocaleLowerCase())
    if (start >= 0) return [start, start + term.length]
  }
  return [0, 0]
}

function EmptyChatList(): ReactNode {
  return (
    <div className="empty-state">
      <svg className="illustration" viewBox="0 0 208 120" aria-hidden="true">
        {/* biome-ignore lint/a11y/noSvgWithoutTitle: the enclosing svg is aria-hidden */}
        <svg
          x="80"
          y="43"
          width="57"
          height="40"
          style={{ color: 'var(--accent)', '--eye': 'var(--background)' } as object}
        >
          <use href="#bird" />
        </svg>
        <path
          d="M8 88Q104 92 200 84"
          fill="none"
          stroke="var(--highlight)"
          strokeWidth="4"
          strokeLinecap="round"
        />
      </svg>
      <h2>{strings.noChats}</h2>
      <p>{IS_EMBEDDED ? elementStrings.noChatsHint : strings.noChatsHint}</p>
      {!IS_EMBEDDED && (
        <>
          <a className="button primary" href={panelPath('new')}>
            <Icon name="new" />
            {strings.newChat}
          </a>
          <InviteButton />
        </>
      )}
    </div>
  )
}

/** Shares the app's URL with a friend. */
export function InviteButton(): ReactNode {
  const [isCopied, setCopied] = useState(false)
  const invite = async (): Promise<void> => {
    const text = strings.invitation(baseUrl().replace(/\/$/, ''))
    if (navigator.share)
      return navigator.share({ text }).catch((error: Error) => {
        // The user has closed the share sheet.
        if (error.name !== 'AbortError') throw error
      })
    await navigator.clipboard.writeText(text)
    setCopied(true)
  }
  return (
    <button type="button" className="button" onClick={() => attempt(invite)}>
      {isCopied ? strings.copied : strings.invite}
    </button>
  )
}
