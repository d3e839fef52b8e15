/**
 * The message timeline. CSS anchors the newest message at the bottom, and older messages load on
 * scroll.
 */

import { type ReactNode, useEffect, useRef, useState } from 'react'
import { type Chat, isGroup, type Message, SYSTEM_CHAT } from 'roost-sdk-js'
import { UnreadBadge } from '../chat_list/chat_list'
import { arrowKeyNavigation } from '../components/arrow_keys'
import { Avatar } from '../components/avatar'
import { BirdLogo, IconButton } from '../components/icon'
import { PrivacyNotice } from '../components/privacy_notice'
import { previewText } from '../excerpt'
import { useDisplayName, useMessage, useProfile, useRoost } from '../hooks'
import { formatDay, startOfDay, strings } from '../i18n'
import { layOutAlbums } from './album'
import { AuthorName, Bubble } from './bubble'
import type { ComposerMode } from './composer_mode'
import { useMessageWindow } from './message_window'
import { useReadReceipts } from './read_receipts'
import { isSupersededBy, isSystemEvent, repeatsNotice, useSystemEventText } from './system_events'

/** A pause at least this long between messages starts a new message group. */
const GROUP_GAP_MS = 5 * 60_000

/** Consecutive messages from one author. */
interface MessageGroup {
  /** The React key. It stays the same when the first message leaves the window. */
  key: number
  author: string
  isOwn: boolean
  messages: Message[]
  /** Whether the unread divider precedes this group. */
  isFirstUnread: boolean
}

interface Day {
  day: number
  groups: MessageGroup[]
}

export function Timeline(props: {
  chat: Chat
  name: string
  firstUnread: { count: number; localId: number }
  isTyping: boolean
  /** Local id of a message to scroll to. */
  focusId?: number
  onComposerMode: (mode: ComposerMode) => void
}): ReactNode {
  const { chat, name, firstUnread, isTyping, focusId, onComposerMode } = props
  const scroller = useRef<HTMLElement>(null)
  const { messages, hasOlder, isAtEnd, scrollToEnd, onScroll } = useMessageWindow(
    chat.id,
    scroller,
    focusId ?? (firstUnread.count > 0 ? firstUnread.localId : undefined),
  )
  useReadReceipts(chat, scroller, isAtEnd)
  // Scroll to the end when the user sends a message.
  const lastOwnId = chat.lastMessage?.isOwn ? chat.lastMessage.localId : 0
  const newestOwnId = useRef(chat.lastMessage?.localId ?? 0)
  useEffect(() => {
    if (lastOwnId <= newestOwnId.current) return
    newestOwnId.current = lastOwnId
    scrollToEnd()
  }, [lastOwnId, scrollToEnd])
  const days = groupByDay(messages ?? [], firstUnread)
  useStableKeys(days.flatMap(({ groups }) => groups))
  const last = messages?.at(-1)
  const isNewest = last?.localId === chat.lastMessage?.localId
  const isAwaitingDelivery =
    isNewest && last?.isOwn && last.status?.type === 'accepted' && !isGroup(chat.id)
  return (
    <section
      ref={scroller}
      className="scroller"
      // biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users must be able to scroll
      tabIndex={0}
      aria-label={strings.messages}
      onScroll={onScroll}
      onKeyDown={arrowKeyNavigation('[data-local-id]')}
    >
      <div className="timeline">
        {!isAtEnd && (
          <div className="jump-to-latest">
            <IconButton icon="next" label={strings.jumpToLatest} onPress={scrollToEnd} />
            {chat.unread > 0 && <UnreadBadge count={chat.unread} />}
          </div>
        )}
        {messages && !hasOlder && !(IS_EMBEDDED && chat.id === SYSTEM_CHAT) && (
          <p className="hint">
            {chat.id === SYSTEM_CHAT ? (
              strings.systemChatHint
            ) : (
              <PrivacyNotice encryption={chat.encryption} />
            )}
          </p>
        )}
        {days.map(({ day, groups }) => (
          <section key={day}>
            <h2 className="day">
              <span>{formatDay(day)}</span>
            </h2>
            {groups.map((group) => (
              <MessageGroupView
                key={group.key}
                group={group}
                day={day}
                unreadCount={firstUnread.count}
                name={name}
                isGroup={isGroup(chat.id)}
                encryption={chat.encryption}
                highlightedId={focusId}
                onComposerMode={onComposerMode}
              />
            ))}
          </section>
        ))}
        {isAwaitingDelivery && <DeliveryHint name={name} sentAtMs={last.timestampMs} />}
        {isTyping && (
          <div className="message-group">
            <span className="typing" role="status" aria-label={strings.isTyping}>
              <i />
              <i />
              <i />
            </span>
          </div>
        )}
        <Announcer chat={chat.id} />
      </div>
    </section>
  )
}

/**
 * Explains that the server is holding a message for an offline recipient. The hint is delayed, so
 * that it does not flash briefly after every message.
 */
function DeliveryHint({ name, sentAtMs }: { name: string; sentAtMs: number }): ReactNode {
  const [isShown, setShown] = useState(false)
  useEffect(() => {
    const timer = setTimeout(() => setShown(true), Math.max(0, sentAtMs + 3_000 - Date.now()))
    return () => clearTimeout(timer)
  }, [sentAtMs])
  return (
    isShown && (
      <p className="delivery-hint">
        {strings.awaitingDelivery(name)}
        <BirdLogo withBranch />
      </p>
    )
  )
}

function MessageGroupView(props: {
  group: MessageGroup
  /** Start of the day that the group is listed under, in ms since the epoch. */
  day: number
  unreadCount: number
  name: string
  isGroup: boolean
  encryption: Chat['encryption']
  highlightedId?: number
  onComposerMode: (mode: ComposerMode) => void
}): ReactNode {
  const { group, day, unreadCount, name, isGroup, highlightedId, onComposerMode } = props
  const [first] = group.messages
  const divider = group.isFirstUnread && (
    <p className="unread-divider">
      <BirdLogo />
      {strings.unreadDivider(unreadCount)}
    </p>
  )
  if (first && isSystemEvent(first.content)) {
    return (
      <>
        {divider}
        <SystemEvent message={first} />
      </>
    )
  }
  const showAvatar = isGroup && !group.isOwn
  const tiles = layOutAlbums(group.messages)
  const startsWithAlbum = first !== undefined && tiles.has(first.localId)
  const list = (
    <ul className={group.isOwn ? 'message-group outgoing' : 'message-group'}>
      {showAvatar && startsWithAlbum && (
        <li className="album-author">
          <div className="bubble">
            <AuthorName id={group.author} />
          </div>
        </li>
      )}
      {group.messages.map((message, index) => (
        <Bubble
          key={message.localId}
          message={message}
          name={name}
          tile={tiles.get(message.localId)}
          encryption={props.encryption}
          isFromEarlierDay={message.timestampMs < day}
          isHighlighted={message.localId === highlightedId}
          showAuthor={showAvatar && index === 0 && !startsWithAlbum}
          onComposerMode={onComposerMode}
        />
      ))}
    </ul>
  )
  return (
    <>
      {divider}
      {showAvatar ? (
        <div className="with-avatar">
          <AuthorAvatar id={group.author} />
          {list}
        </div>
      ) : (
        list
      )}
    </>
  )
}

function AuthorAvatar({ id }: { id: string }): ReactNode {
  return <Avatar id={id} profile={useProfile(id)} small />
}

function SystemEvent({ message }: { message: Message }): ReactNode {
  const { content } = message
  const isGap = content.type === 'gap'
  return (
    <p
      className={isGap ? 'gap' : 'system-event'}
      data-local-id={message.localId}
      data-sort-key={message.sortKey}
      tabIndex={-1}
    >
      <span>
        {useSystemEventText(message)}
        {isGap && <small>{content.isRollback ? strings.rollbackHint : strings.gapHint}</small>}
      </span>
    </p>
  )
}

/**
 * Announces new incoming messages to screen readers. Rows that merely scroll into view are not
 * announced.
 */
function Announcer({ chat }: { chat: string }): ReactNode {
  const roost = useRoost()
  const [localId, setLocalId] = useState(0)
  useEffect(
    () => roost.onMessage((message) => message.chat === chat && setLocalId(message.localId)),
    [roost, chat],
  )
  // Read from the store, so that a deleted text does not stay in the page.
  const message = useMessage(chat, localId)
  return (
    <p className="visually-hidden" aria-live="polite">
      {message && 'text' in message.content && (
        <Announcement key={message.localId} message={message} />
      )}
    </p>
  )
}

const Announcement = ({ message }: { message: Message }): ReactNode =>
  `${useDisplayName(message.author)}: ${previewText(message.content, true)}`

/** Gives each group the key that its messages had before, so that a playing video is not reset. */
function useStableKeys(groups: MessageGroup[]): void {
  const state = useRef({ keys: new Map<number, number>(), nextKey: 0 }).current
  const usedKeys = new Set<number>()
  for (const group of groups) {
    const oldKeys = group.messages.map(({ localId }) => state.keys.get(localId))
    group.key = oldKeys.find((key) => key !== undefined && !usedKeys.has(key)) ?? state.nextKey++
    usedKeys.add(group.key)
  }
  state.keys = new Map(
    groups.flatMap(({ key, messages }) => messages.map(({ localId }) => [localId, key])),
  )
}

function groupByDay(messages: Message[], firstUnread: { count: number; localId: number }): Day[] {
  const days: Day[] = []
  let last: Message | undefined
  for (const message of messages.filter(
    (message, index) =>
      !isSupersededBy(message, messages[index + 1]) && !repeatsNotice(messages, index),
  )) {
    let current = days.at(-1)
    // The sender controls the timestamp, so never let day separators go backward.
    const day = Math.max(startOfDay(message.timestampMs), current?.day ?? 0)
    if (current?.day !== day) {
      current = { day, groups: [] }
      days.push(current)
      last = undefined
    }
    const isFirstUnread = firstUnread.count > 0 && message.localId === firstUnread.localId
    const group = current.groups.at(-1)
    if (group && last && !isFirstUnread && continuesGroup(message, last))
      group.messages.push(message)
    else
      current.groups.push({
        key: 0,
        author: message.author,
        isOwn: message.isOwn,
        messages: [message],
        isFirstUnread,
      })
    last = message
  }
  return days
}

function continuesGroup(message: Message, last: Message): boolean {
  return (
    !isSystemEvent(message.content) &&
    !isSystemEvent(last.content) &&
    message.author === last.author &&
    message.timestampMs - last.timestampMs < GROUP_GAP_MS
  )
}
