/**
 * The messages of a chat. The newest stands at the bottom without a script, and older ones are read when people scroll up.
 */

import { type ReactNode, useEffect, useRef, useState } from 'react'
import { type ChatEntry, isGroup, type MessageEntry, ROOST_CHAT } from 'roost-client'
import { Unread } from '../chats/chats'
import { previewText } from '../excerpt'
import { arrows } from '../parts/arrows'
import { Face, useName } from '../parts/face'
import { Tool, Wren } from '../parts/icon'
import { useChat } from '../roost'
import { dayName, dayOf, words } from '../words'
import { Bubble } from './bubble'
import { isEvent, isRepeatedBy, useEventText } from './event'
import { useReadReceipts } from './read_receipts'
import type { Task } from './task'
import { useWindow } from './window'

/** A pause after which a new run begins. */
const RUN_PAUSE_MS = 5 * 60_000

/** Messages of one person, close together. */
interface Run {
  author: string
  isMine: boolean
  messages: MessageEntry[]
  /** The unread line stands before it. */
  isFirstNew: boolean
}

interface Day {
  day: number
  runs: Run[]
}

export function Thread(props: {
  chat: ChatEntry
  name: string
  since: { count: number; order: number }
  isTyping: boolean
  /** A message that the person looks for. */
  at?: number
  onTask: (task: Task) => void
}): ReactNode {
  const { chat, name, since, isTyping, at, onTask } = props
  const scroll = useRef<HTMLDivElement>(null)
  const { messages, hasOlder, isAtEnd, goToEnd, onScroll } = useWindow(chat.id, scroll, at ?? (since.count > 0 ? since.order : undefined))
  useReadReceipts(chat, scroll, isAtEnd)
  // A message that the person has just written is shown.
  const written = chat.lastMessage?.isMine ? chat.last : undefined
  const before = useRef(written)
  useEffect(() => {
    if (written !== undefined && written !== before.current) goToEnd()
    before.current = written
  }, [written, goToEnd])
  const last = messages?.at(-1)
  const isNewest = last?.order === chat.last
  const waitsThere = isNewest && last?.isMine && last.sent?.is === 'accepted' && !isGroup(chat.id)
  return (
    <div ref={scroll} className="scroll" tabIndex={0} role="region" aria-label={words.messages} onScroll={onScroll} onKeyDown={arrows('[data-order]')}>
      <div className="thread">
        {!isAtEnd && (
          <div className="to-end">
            <Tool icon="next" label={words.toNewest} onPress={goToEnd} />
            {chat.unread > 0 && <Unread count={chat.unread} />}
          </div>
        )}
        {messages && !hasOlder && !(IS_ELEMENT && chat.id === ROOST_CHAT) && <p className="hint">{chat.id === ROOST_CHAT ? words.roostChatHint : words.notEncrypted}</p>}
        {messages &&
          daysOf(messages, since).map(({ day, runs }) => (
            <section key={day}>
              <h2 className="day">
                <span>{dayName(day)}</span>
              </h2>
              {runs.map((run) => (
                <RunOf key={run.messages[0]?.order} run={run} count={since.count} name={name} isGroup={isGroup(chat.id)} wanted={at} onTask={onTask} />
              ))}
            </section>
          ))}
        {waitsThere && <SafeUntil name={name} sentAtMs={last.atMs} />}
        {isTyping && (
          <div className="run">
            <span className="typing" role="status" aria-label={words.isTyping}>
              <i />
              <i />
              <i />
            </span>
          </div>
        )}
        <Announcer message={chat.lastMessage} />
      </div>
    </div>
  )
}

/** Tells that the server keeps a message for a person who is away. Not at once, or it would flicker with each message. */
function SafeUntil({ name, sentAtMs }: { name: string; sentAtMs: number }): ReactNode {
  const [isShown, setShown] = useState(false)
  useEffect(() => {
    const timer = setTimeout(() => setShown(true), Math.max(0, sentAtMs + 3_000 - Date.now()))
    return () => clearTimeout(timer)
  }, [sentAtMs])
  return (
    isShown && (
      <p className="roost">
        {words.safeUntil(name)}
        <Wren hasPerch />
      </p>
    )
  )
}

function RunOf(props: {
  run: Run
  count: number
  name: string
  isGroup: boolean
  wanted?: number
  onTask: (task: Task) => void
}): ReactNode {
  const { run, count, name, isGroup, wanted, onTask } = props
  const [first] = run.messages
  const line = run.isFirstNew && (
    <p className="perch">
      <Wren />
      {words.whileAway(count)}
    </p>
  )
  if (first && isEvent(first.content)) {
    return (
      <>
        {line}
        <Event message={first} />
      </>
    )
  }
  const list = (
    <ul className={run.isMine ? 'run mine' : 'run'}>
      {run.messages.map((message, at) => (
        <Bubble key={message.order} message={message} name={name} isWanted={message.order === wanted} hasAuthor={isGroup && !run.isMine && at === 0} onTask={onTask} />
      ))}
    </ul>
  )
  const faced = isGroup && !run.isMine
  return (
    <>
      {line}
      {faced ? (
        <div className="faced">
          <AuthorFace id={run.author} />
          {list}
        </div>
      ) : (
        list
      )}
    </>
  )
}

function AuthorFace({ id }: { id: string }): ReactNode {
  return <Face id={id} person={useChat(id)?.person} small />
}

function Event({ message }: { message: MessageEntry }): ReactNode {
  const { content } = message
  const isGap = content.is === 'gap'
  return (
    <p className={isGap ? 'gap' : 'event'} data-order={message.order} tabIndex={-1}>
      <span>
        {useEventText(message)}
        {isGap && <small>{content.isLoss ? words.lossHint : words.gapHint}</small>}
      </span>
    </p>
  )
}

/** Reads new messages of others to people who do not see them. Rows that scroll into view are not announced. */
function Announcer({ message }: { message?: MessageEntry }): ReactNode {
  const opened = useRef(message?.order)
  const isNew = message && !message.isMine && message.order !== opened.current && 'text' in message.content
  return (
    <p className="hide" aria-live="polite">
      {isNew && <Announcement key={message.order} message={message} />}
    </p>
  )
}

const Announcement = ({ message }: { message: MessageEntry }): ReactNode => `${useName(message.author)}: ${previewText(message.content)}`

function daysOf(messages: MessageEntry[], since: { count: number; order: number }): Day[] {
  const days: Day[] = []
  let last: MessageEntry | undefined
  for (const message of messages.filter((message, at) => !isRepeatedBy(message, messages[at + 1]))) {
    let current = days.at(-1)
    // The sender chooses the time, but the days only move forward.
    const day = Math.max(dayOf(message.atMs), current?.day ?? 0)
    if (current?.day !== day) {
      current = { day, runs: [] }
      days.push(current)
      last = undefined
    }
    const isFirstNew = since.count > 0 && message.order === since.order
    const run = current.runs.at(-1)
    if (run && last && !isFirstNew && belongs(message, last)) run.messages.push(message)
    else current.runs.push({ author: message.author, isMine: message.isMine, messages: [message], isFirstNew })
    last = message
  }
  return days
}

function belongs(message: MessageEntry, last: MessageEntry): boolean {
  return !isEvent(message.content) && !isEvent(last.content) && message.author === last.author && message.atMs - last.atMs < RUN_PAUSE_MS
}
