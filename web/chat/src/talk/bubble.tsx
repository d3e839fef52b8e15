/** One message. */

import { type KeyboardEvent, type ReactNode, type TouchEvent, use, useEffect, useRef, useState } from 'react'
import { GroupRole, isPicture, type MessageEntry } from 'roost-client'
import { excerpt } from '../excerpt'
import { useAddress } from '../parts/address'
import { hueOf, Tick, useName } from '../parts/face'
import { Icon, Tool } from '../parts/icon'
import { wordsOf, wordsOfUpload } from '../parts/refusal'
import { Question } from '../parts/room'
import { go, goToMessage, readersAddress } from '../place'
import { useMembers, useRoost } from '../roost'
import { timeOf, words } from '../words'
import { FileBody } from './file'
import { MessageText } from './links'
import { Menu } from './menu'
import { CanWrite, type Task } from './task'

/** A message that has no tick yet is an outline. Not at once, or each message would flicker. */
const OUTLINE_AFTER_MS = 1_000
const LONG_PRESS_MS = 450

export function Bubble(props: {
  message: MessageEntry
  name: string
  hasAuthor: boolean
  /** The person has looked for this message. */
  isWanted: boolean
  onTask: (task: Task) => void
}): ReactNode {
  const { message, name, hasAuthor, isWanted, onTask } = props
  const { content, isMine, sent, reactions, reply } = message
  const [menu, setMenu] = useState(false)
  const [isDeleting, setDeleting] = useState(false)
  const press = useRef<ReturnType<typeof setTimeout>>(undefined)
  const canSend = use(CanWrite)
  const isGone = content.is === 'deleted' || content.is === 'withdrawn'
  const waits = useWaits(message)
  // A ring shows how far the file is.
  const isLeaving = content.is === 'file' && !content.file.id
  const isPhoto = content.is === 'file' && isPicture(content.file)
  const isEmpty = isGone || (content.is === 'file' && content.file.isGone)
  const kind = ['bubble', waits && 'waits', isEmpty && 'empty', isPhoto && 'photo', isPhoto && !content.text && 'bare']
  const events = {
    onKeyDown: (event: KeyboardEvent) => {
      if (event.key !== 'Enter' || event.target !== event.currentTarget) return
      event.preventDefault()
      setMenu(true)
    },
    onTouchStart: (event: TouchEvent) => {
      if (!isInDialog(event)) press.current = setTimeout(() => setMenu(true), LONG_PRESS_MS)
    },
    onTouchMove: () => clearTimeout(press.current),
    onTouchEnd: (event: TouchEvent) => {
      clearTimeout(press.current)
      // The finger that has opened the menu must not close it.
      if (menu && !isInDialog(event) && event.cancelable) event.preventDefault()
    },
  }
  return (
    <li data-order={message.order} tabIndex={-1} aria-current={isWanted || undefined} {...(isGone ? {} : events)}>
      <div className={kind.filter(Boolean).join(' ')}>
        {hasAuthor && <By id={message.author} />}
        {reply && <Quote chat={message.chat} reply={reply} />}
        <Body message={message} isLate={waits} isExpanded={isWanted}>
          <span className="meta">
            {message.isEdited && !isGone && words.edited} <time>{timeOf(message.atMs)}</time>
            {!isLeaving && <Tick sent={sent} />}
          </span>
        </Body>
        {reactions && Object.keys(reactions).length > 0 && <Likes message={message} reactions={reactions} />}
      </div>
      {!isGone && (
        <span className="acts">
          <Tool icon="smile" label={words.react} isForMouse onPress={() => setMenu(true)} />
          {canSend && message.place && <Tool icon="reply" label={words.reply} flips isForMouse onPress={() => onTask({ is: 'reply', message })} />}
          <Tool icon="more" label={words.more} isForMouse onPress={() => setMenu(true)} />
        </span>
      )}
      <Fault message={message} name={name} onTask={onTask} />
      {menu && <Menu message={message} onTask={onTask} onDelete={() => setDeleting(true)} onClose={() => setMenu(false)} />}
      {(menu || isDeleting) && <Deletion message={message} isAsked={isDeleting} onClose={() => setDeleting(false)} />}
    </li>
  )
}

const isInDialog = ({ target }: TouchEvent): boolean => (target as Element).closest('dialog') !== null

function useWaits({ sent, atMs }: MessageEntry): boolean {
  const isOpen = sent?.is === 'queued'
  const [isLate, setLate] = useState(isOpen && Date.now() - atMs > OUTLINE_AFTER_MS)
  useEffect(() => {
    if (!isOpen) return
    const timer = setTimeout(() => setLate(true), Math.max(0, atMs + OUTLINE_AFTER_MS - Date.now()))
    return () => clearTimeout(timer)
  }, [isOpen, atMs])
  return sent?.is === 'refused' || sent?.is === 'expired' || sent?.is === 'unknown' || (isOpen && isLate)
}

function By({ id }: { id: string }): ReactNode {
  return (
    <span className="by one" dir="auto" style={{ '--hue': hueOf(id) } as object}>
      {useName(id)}
    </span>
  )
}

function Quote({ chat, reply }: { chat: string; reply: NonNullable<MessageEntry['reply']> }): ReactNode {
  const name = useName(reply.author)
  const me = useRoost().account?.user
  const preview = useAddress(reply.preview)
  return (
    <button
      type="button"
      className={preview ? 'quote has-shot' : 'quote'}
      style={{ '--hue': hueOf(reply.author) } as object}
      disabled={reply.order === undefined || reply.isDeleted}
      onClick={() => goToMessage(chat, reply.order)}
    >
      <b dir="auto">{reply.author === me ? words.you : name}</b>
      <span className="one" dir="auto">
        {reply.isDeleted ? <i>{words.deleted}</i> : excerpt(reply.text) || (preview ? words.photo : <i>{words.notOnDevice}</i>)}
      </span>
      {preview && <img src={preview} alt="" />}
    </button>
  )
}

function Body(props: { message: MessageEntry; isLate: boolean; isExpanded: boolean; children: ReactNode }): ReactNode {
  const { message, isLate, isExpanded, children } = props
  const { content } = message
  switch (content.is) {
    case 'text':
      return (
        <p dir="auto">
          <MessageText text={content.text} isExpanded={isExpanded} />
          {children}
        </p>
      )
    case 'deleted':
    case 'withdrawn':
      return (
        <p className="gone">
          {content.is === 'deleted' && content.isByMe ? words.youDeleted : words.deleted}
          {children}
        </p>
      )
    case 'unknown':
      return (
        <p className="gone">
          {words.unknownKind}
          {children}
        </p>
      )
    case 'file':
      return (
        <FileBody message={message} isLate={isLate}>
          {children}
        </FileBody>
      )
    case 'change':
    case 'account':
    case 'gap':
      return null
  }
}

function Likes({ message, reactions }: { message: MessageEntry; reactions: Record<string, string> }): ReactNode {
  const roost = useRoost()
  const me = roost.account?.user ?? ''
  const canSend = use(CanWrite)
  const counts = new Map<string, number>()
  for (const emoji of Object.values(reactions)) counts.set(emoji, (counts.get(emoji) ?? 0) + 1)
  return (
    <span className="likes">
      {[...counts].map(([emoji, count]) => {
        const isMine = reactions[me] === emoji
        const toggle = (): void => void roost.send(message.chat, { is: 'reaction', emoji: isMine ? '' : emoji, to: message })
        return (
          <button key={emoji} type="button" aria-pressed={isMine} aria-label={`${emoji} ${count}`} disabled={!canSend} onClick={toggle}>
            {emoji}
            {count > 1 && <b>{count}</b>}
          </button>
        )
      })}
    </span>
  )
}

/** Why a message or its file has not arrived, and what can be done. */
function Fault({ message, name, onTask }: { message: MessageEntry; name: string; onTask: (task: Task) => void }): ReactNode {
  const roost = useRoost()
  const { sent, content, isMine } = message
  if (!isMine && content.is === 'file' && content.file.isGone) {
    return (
      <p className="failed theirs">
        <span>{words.filesEnd}</span>
        <button type="button" onClick={() => onTask({ is: 'reply', message })}>
          {words.askForIt}
        </button>
      </p>
    )
  }
  if (message.notDeliveredTo?.length) {
    return (
      <p className="failed">
        <span>
          <Icon name="alert" />
          {words.notDeliveredTo(message.notDeliveredTo.length)}
        </span>
        <button type="button" onClick={() => go(readersAddress(message.chat, message.order))}>
          {words.readers}
        </button>
      </p>
    )
  }
  if (sent?.is !== 'refused' && sent?.is !== 'expired' && sent?.is !== 'unknown') return null
  const reasonOf = content.is === 'file' && !content.file.id ? wordsOfUpload : wordsOf
  const why = sent.is === 'refused' ? words.notSent(reasonOf(sent.code)) : sent.is === 'unknown' ? words.maybeSent : words.expired(name)
  return (
    <p className="failed" role="alert">
      <span>
        <Icon name="alert" />
        {why}
      </span>
      <span>
        <button type="button" disabled={roost.isRemoved} onClick={() => void roost.sendAgain(message)}>
          {words.tryAgain}
        </button>
        <button type="button" onClick={() => void roost.remove(message)}>
          {words.delete}
        </button>
      </span>
    </p>
  )
}

/** It reads the user's role while the menu is open, so that no button appears under the user's finger later. */
function Deletion({ message, isAsked, onClose }: { message: MessageEntry; isAsked: boolean; onClose: () => void }): ReactNode {
  const roost = useRoost()
  const isAdmin = useMembers(message.chat)?.some(({ user, role }) => user === roost.account?.user && role > GroupRole.MEMBER)
  const canSend = use(CanWrite)
  if (!isAsked) return null
  const here = { text: words.deleteHere, isBad: true, onPress: () => void roost.remove(message) }
  const all = { text: words.deleteForAll, isBad: true, onPress: () => void roost.send(message.chat, { is: 'deletion', of: message }) }
  return <Question title={words.deleteQuestion} answers={(message.isMine || isAdmin) && message.place && canSend ? [all, here] : [here]} onClose={onClose} />
}
