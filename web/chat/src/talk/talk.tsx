/** One chat: its messages, and the field to write in. */

import { type DragEvent, type ReactNode, use, useEffect, useState } from 'react'
import { type ChatEntry, isAppUser, isGroup, ROOST_CHAT } from 'roost-client'
import { Notes } from '../chats/notes'
import { nameOf, shortNameOf, spaced } from '../names'
import { closeNotifications } from '../notices'
import { Face } from '../parts/face'
import { Back, Icon, Tool } from '../parts/icon'
import { Failure, useWork } from '../parts/room'
import { aboutAddress, go, goBack } from '../place'
import { useSeen } from '../presence'
import { OnScreen, useChat, useMembers, useRoost } from '../roost'
import { words } from '../words'
import { type AttachedFiles, useAttached } from './attached'
import { Composer } from './composer'
import type { Task } from './task'
import { Thread } from './thread'

export function Talk({ chat, at, typing }: { chat: string; at?: number; typing?: string }): ReactNode {
  const entry = useChat(chat)
  const [task, setTask] = useState<Task>()
  const [since, setSince] = useState<{ count: number; order: number }>()
  const roost = useRoost()
  // The unread line stays until the chat is closed.
  useEffect(() => {
    if (!entry || since) return
    void roost.messages(chat, Math.max(1, entry.unread)).then(([first]) => {
      setSince({ count: entry.unread, order: first?.order ?? 0 })
    })
  }, [entry, since, roost, chat])
  useEffect(() => roost.refresh(chat), [roost, chat])
  useReading(entry)
  const name = nameOf(chat, entry?.person)
  const short = shortNameOf(chat, entry?.person)
  const attached = useAttached()
  const canWrite = entry !== undefined && !entry.hasLeft && !entry.isAsking && chat !== ROOST_CHAT
  const drop = useDrop(attached, canWrite)
  return (
    <section className="talk" aria-label={name} {...drop.events}>
      <header className="top">
        <Back to="#" kind="back" label={words.backToChats} />
        <div className="who">
          <Face id={chat} person={entry?.person} />
          <div>
            <h1>
              <button type="button" className="one" dir="auto" onClick={() => go(aboutAddress(chat))}>
                {name}
              </button>
            </h1>
            <small className={typing ? 'one now' : 'one'}>{entry && <Below chat={entry} isTyping={typing !== undefined} />}</small>
          </div>
        </div>
        <span className="tools">
          <Tool icon="more" label={isGroup(chat) ? words.aboutGroup : words.aboutChat} onPress={() => go(aboutAddress(chat))} />
        </span>
      </header>
      <Notes />
      {entry && since && (
        <Thread chat={entry} name={short} since={since} isTyping={typing !== undefined} at={at} onTask={setTask} />
      )}
      {entry?.hasLeft ? (
        <p className="hint">{words.leftGroup}</p>
      ) : entry?.isAsking ? (
        <Stranger chat={chat} />
      ) : (
        // An edit has a field of its own, so that the draft stays.
        canWrite && <Composer key={task?.is === 'edit' ? task.message.order : 0} chat={entry} name={short} attached={attached} task={task} onDone={() => setTask(undefined)} />
      )}
      {drop.isOver && (
        <p className="drop">
          <Icon name="photo" />
          {words.dropFiles(short)}
        </p>
      )}
    </section>
  )
}

/** Takes files that people drag into the chat. */
function useDrop({ add }: AttachedFiles, canWrite: boolean): { isOver: boolean; events: object } {
  const [depth, setDepth] = useState(0)
  const ifFiles = (act: (event: DragEvent) => void) => (event: DragEvent) => {
    if (!canWrite || !event.dataTransfer.types.includes('Files')) return
    event.preventDefault()
    act(event)
  }
  const events = {
    // Each element below the pointer is entered before the last one is left.
    onDragEnter: ifFiles(() => setDepth((depth) => depth + 1)),
    onDragLeave: ifFiles(() => setDepth((depth) => depth - 1)),
    onDragOver: ifFiles(() => {}),
    onDrop: ifFiles((event) => {
      setDepth(0)
      add(event.dataTransfer.files)
    }),
  }
  return { isOver: depth > 0, events }
}

/** Marks the chat as read while people can see it. */
function useReading(entry: ChatEntry | undefined): void {
  const roost = useRoost()
  const chat = entry?.id
  const isUnread = entry !== undefined && entry.unread > 0 && !entry.isAsking && (!IS_ELEMENT || use(OnScreen))
  useEffect(() => {
    if (!chat || !isUnread) return
    const read = (): void => {
      if (document.hidden || !document.hasFocus()) return
      void roost.markRead(chat)
      void closeNotifications(chat)
    }
    read()
    addEventListener('focus', read)
    return () => removeEventListener('focus', read)
  }, [roost, chat, isUnread])
}

/** The line below the name: whether the person is there, or the number, or the members of a group. */
function Below({ chat: { id, person }, isTyping }: { chat: ChatEntry; isTyping: boolean }): ReactNode {
  const me = useRoost().account?.user
  const members = useMembers(id) ?? []
  const seen = useSeen(id, person?.sees ?? false)
  if (isTyping) return words.isTyping
  if (id === ROOST_CHAT) return words.aboutAccount
  if (isAppUser(id)) return seen
  if (!isGroup(id)) return seen || (person?.name ? <bdi>{spaced(id)}</bdi> : words.notInContacts)
  if (members.length > NAMES_MAX) return words.countPeople(members.length)
  const others = members.filter(({ user }) => user !== me).map(({ user }) => <Member key={user} id={user} />)
  return members.length > 0 && [...others, words.andYou]
}

/** A larger group shows how many members it has. */
const NAMES_MAX = 8

function Member({ id }: { id: string }): ReactNode {
  return (
    <>
      <bdi>{shortNameOf(id, useChat(id)?.person)}</bdi>,{' '}
    </>
  )
}

function Stranger({ chat }: { chat: string }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const block = async (): Promise<void> => {
    await roost.accounts.setBlocked({ user: chat, blocked: true })
    await roost.change(chat, { isArchived: true, isAsking: false })
    goBack('#')
  }
  return (
    <div className="ask">
      <p>{words.stranger}</p>
      <Failure text={work.error} />
      <div>
        <button type="button" className="button bad" onClick={() => work.run(block)}>
          {words.block}
        </button>
        <button type="button" className="button go" onClick={() => void roost.change(chat, { isAsking: false })}>
          {words.accept}
        </button>
      </div>
    </div>
  )
}
