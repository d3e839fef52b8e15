/** The list of chats, with search. */

import { type ReactNode, useState } from 'react'
import { type ChatEntry, isGroup, isPicture, type MessageEntry, textOf } from 'roost-client'
import { texts } from '../element/texts'
import { excerpt, previewText } from '../excerpt'
import { homeUrl } from '../home'
import { nameOf, shortNameOf } from '../names'
import { arrows } from '../parts/arrows'
import { Face, matches, Tick } from '../parts/face'
import { Brand, Icon, Tool } from '../parts/icon'
import { chatAddress, go, roomAddress } from '../place'
import { useChat, useChats, useStored } from '../roost'
import { isEvent, useEventText } from '../talk/event'
import { shortTime, words } from '../words'
import { Notes } from './notes'

export function Chats(props: { current?: string; isArchive: boolean; typing: ReadonlyMap<string, string> }): ReactNode {
  const { current, isArchive, typing } = props
  const [term, setTerm] = useState('')
  const chats = useChats()
  const shown = chats?.filter((chat) => chat.last !== undefined || chat.draft || isGroup(chat.id)) ?? []
  const archived = shown.filter((chat) => chat.isArchived)
  const archivedUnread = archived.reduce((sum, { unread }) => sum + unread, 0)
  const listed = isArchive ? archived : shown.filter((chat) => !chat.isArchived)
  return (
    <>
      <header>
        <h1 className="brand">{IS_ELEMENT ? words.chats : <Brand />}</h1>
        <Tool icon="new" label={words.newChat} onPress={() => go(roomAddress('new'))} />
        <Tool icon="more" label={words.settings} onPress={() => go(roomAddress('settings'))} />
      </header>
      <label className="search">
        <Icon name="search" />
        <span className="hide">{words.search}</span>
        <input type="search" placeholder={words.search} value={term} onChange={(event) => setTerm(event.target.value)} />
      </label>
      <Notes />
      {term.trim() ? (
        <Found term={term.trim()} chats={shown} current={current} />
      ) : chats && shown.length === 0 ? (
        <Quiet />
      ) : (
        <ul className="chats" onKeyDown={arrows('.chat')}>
          {isArchive && (
            <li>
              <a className="chat old" href="#">
                <Icon name="back" flips />
                <span>{words.archived}</span>
              </a>
            </li>
          )}
          {listed.map((chat) => (
            <Entry key={chat.id} chat={chat} isCurrent={chat.id === current} typing={typing.get(chat.id)} />
          ))}
          {!isArchive && archived.length > 0 && (
            <li>
              <a className="chat old" href="#archive">
                <Icon name="archive" />
                <span>{words.archived}</span>
                {archivedUnread > 0 ? <Unread count={archivedUnread} isMuted={archived.every(({ unread, isMuted }) => isMuted || !unread)} /> : <span className="num">{archived.length}</span>}
              </a>
            </li>
          )}
        </ul>
      )}
    </>
  )
}

function Entry({ chat, isCurrent, typing }: { chat: ChatEntry; isCurrent: boolean; typing?: string }): ReactNode {
  const { id, person, unread, isPinned, isMuted, lastMessage, atMs } = chat
  return (
    <li>
      <a className={unread > 0 ? 'chat new' : 'chat'} href={chatAddress(id)} aria-current={isCurrent ? 'page' : undefined}>
        <Face id={id} person={person} />
        <span className="name">
          <bdi className="one">{nameOf(id, person)}</bdi>
          {isPinned && <Icon name="pin" label={words.pinned} />}
          {isMuted && <Icon name="mute" label={words.muted} />}
        </span>
        <time>{atMs > 0 && shortTime(atMs)}</time>
        <span className="last">
          <span className="one" dir="auto">
            {typing ? (
              <span className="now">{words.isTyping}</span>
            ) : chat.draft ? (
              <>
                <span className="now">{words.draft}</span> {excerpt(chat.draft)}
              </>
            ) : (
              <>
                {chat.isAsking && !chat.hasLeft && isGroup(id) && <span className="now">{words.request}{lastMessage && ': '}</span>}
                {lastMessage && <Preview message={lastMessage} />}
              </>
            )}
          </span>
        </span>
        {unread > 0 && <Unread count={unread} isMuted={isMuted} />}
      </a>
    </li>
  )
}

export function Unread({ count, isMuted }: { count: number; isMuted?: boolean }): ReactNode {
  return (
    <span className={isMuted ? 'count quiet' : 'count'}>
      <span aria-hidden="true">{count}</span>
      <span className="hide">{words.unread(count)}</span>
    </span>
  )
}

/** The last message in one line. */
function Preview({ message }: { message: MessageEntry }): ReactNode {
  const { content, isMine, sent, chat, author } = message
  if (isEvent(content)) return <EventPreview message={message} />
  if (content.is === 'unknown') return words.unknownKind
  if (content.is === 'deleted' || content.is === 'withdrawn') return content.is === 'deleted' && content.isByMe ? words.youDeleted : words.deleted
  return (
    <>
      {isMine && (
        <span className="pre">
          {sent?.is === 'refused' || sent?.is === 'expired' || sent?.is === 'unknown' ? <Icon name="alert" label={words.notArrived} /> : <Tick sent={sent} />}
        </span>
      )}
      {isGroup(chat) && !isMine && <Author id={author} />}
      {content.is === 'file' && (
        <span className="pre">
          <Icon name={isPicture(content.file) ? 'photo' : 'file'} />
        </span>
      )}
      {previewText(content)}
    </>
  )
}

function Author({ id }: { id: string }): ReactNode {
  return <b>{shortNameOf(id, useChat(id)?.person)}: </b>
}

const EventPreview = ({ message }: { message: MessageEntry }): ReactNode => useEventText(message)

function Found({ term, chats, current }: { term: string; chats: ChatEntry[]; current?: string }): ReactNode {
  const people = chats.filter((chat) => matches(chat, term))
  const messages = useStored(`search ${term}`, (roost, unwanted) => roost.search(term, FOUND_MAX, unwanted))
  return (
    <div className="chats" onKeyDown={arrows('.chat')}>
      {people.length > 0 && <h2 className="shelf">{words.people}</h2>}
      <ul>
        {people.map((chat) => (
          <Entry key={chat.id} chat={chat} isCurrent={chat.id === current} />
        ))}
      </ul>
      {messages && messages.length > 0 && <h2 className="shelf">{words.messages}</h2>}
      <ul>
        {messages?.map((message) => (
          <FoundMessage key={`${message.chat} ${message.order}`} message={message} term={term} />
        ))}
      </ul>
      {people.length === 0 && messages?.length === 0 && <p className="hint">{words.nothingFound}</p>}
    </div>
  )
}

const FOUND_MAX = 50

function FoundMessage({ message, term }: { message: MessageEntry; term: string }): ReactNode {
  const chat = useChat(message.chat)
  const text = textOf(message.content)
  const found = text.toLocaleLowerCase().indexOf(term.toLocaleLowerCase())
  // Only an exact match is marked.
  const [at, end] = found < 0 ? [0, 0] : [found, found + term.length]
  const from = Math.max(0, at - 20)
  return (
    <li>
      <a className="chat" href={chatAddress(message.chat, message.order)}>
        <Face id={message.chat} person={chat?.person} />
        <span className="name">
          <bdi className="one">{nameOf(message.chat, chat?.person)}</bdi>
        </span>
        <time>{shortTime(message.atMs)}</time>
        <span className="last">
          <span className="one" dir="auto">
            {from > 0 && '…'}
            {text.slice(from, at)}
            {end > 0 && <mark>{text.slice(at, end)}</mark>}
            {excerpt(text.slice(end))}
          </span>
        </span>
      </a>
    </li>
  )
}

function Quiet(): ReactNode {
  return (
    <div className="blank">
      <svg className="scene" viewBox="0 0 208 120" aria-hidden="true">
        <svg x="80" y="43" width="57" height="40" style={{ color: 'var(--dusk)', '--eye': 'var(--ground)' } as object}>
          <use href="#wren" />
        </svg>
        <path d="M8 88Q104 92 200 84" fill="none" stroke="var(--lamp)" strokeWidth="4" strokeLinecap="round" />
      </svg>
      <h2>{words.quiet}</h2>
      <p>{IS_ELEMENT ? texts.quietHint : words.quietHint}</p>
      {!IS_ELEMENT && (
        <>
          <a className="button go" href={roomAddress('new')}>
            <Icon name="new" />
            {words.newChat}
          </a>
          <Invite />
        </>
      )}
    </div>
  )
}

/** Gives the address of this page to a friend. */
export function Invite(): ReactNode {
  const [isCopied, setCopied] = useState(false)
  const invite = async (): Promise<void> => {
    const text = words.invitation(homeUrl().replace(/\/$/, ''))
    if (navigator.share) return navigator.share({ text }).catch(() => {})
    await navigator.clipboard.writeText(text)
    setCopied(true)
  }
  return (
    <button type="button" className="button" onClick={() => void invite()}>
      {isCopied ? words.copied : words.invite}
    </button>
  )
}
