/** One chat: its messages, and the field to write in. */

import { type DragEvent, type ReactNode, useEffect, useState } from 'react'
import { type ChatEntry, GroupRole, isGroup, isService, type Roost, ROOST_CHAT } from 'roost-client'
import { Notes } from '../chats/notes'
import { isOfficial, isTrusted, nameOf, shortNameOf, spaced } from '../names'
import { Face } from '../parts/face'
import { Back, Icon, Tool } from '../parts/icon'
import { Failure, useWork } from '../parts/room'
import { aboutAddress, go, goBack } from '../place'
import { useSeen } from '../presence'
import { isAbout, setBlocked, useChat, useConnection, useMembers, useRoost, useStored } from '../roost'
import { words } from '../words'
import { type AttachedFiles, useAttached } from './attached'
import { Composer } from './composer'
import { CanWrite, type Task } from './task'
import { Thread } from './thread'

/** Interval at which the name and picture of the open chat are read again. */
const REFRESH_EVERY_MS = 50_000
/** Group changes that may lie among the unread messages. They do not count as unread. */
const EVENTS_MAX = 200

export function Talk({ chat, at, typing }: { chat: string; at?: number; typing?: string }): ReactNode {
  const entry = useChat(chat)
  const [task, setTask] = useTask(chat)
  const [since, setSince] = useState<{ count: number; order: number }>()
  const roost = useRoost()
  // The unread line stays until the chat is closed.
  useEffect(() => {
    if (!entry || since) return
    void roost.messages(chat, entry.unread > 0 ? entry.unread + EVENTS_MAX : 1).then((messages) => {
      const first = messages.filter(({ content }) => content.is !== 'change').at(-entry.unread)
      setSince({ count: entry.unread, order: first?.order ?? 0 })
    })
  }, [entry, since, roost, chat])
  useEffect(() => {
    roost.refresh(chat)
    const timer = setInterval(() => document.hidden || roost.refresh(chat), REFRESH_EVERY_MS)
    return () => clearInterval(timer)
  }, [roost, chat])
  const name = nameOf(chat, entry?.person)
  const short = shortNameOf(chat, entry?.person)
  const attached = useAttached(chat)
  const isEnded = useConnection().is === 'ended'
  const role = useMembers(entry?.onlyAdminsPost ? chat : '')?.find(({ user }) => user === roost.account?.user)?.role
  const isReadOnly = role === GroupRole.MEMBER
  const canWrite = entry !== undefined && !isReadOnly && !isEnded && !entry.hasLeft && !entry.isAsking && !entry.person?.isBlocked && chat !== ROOST_CHAT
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
        <CanWrite value={canWrite}>
          <Thread chat={entry} name={short} since={since} isTyping={typing !== undefined} at={at} onTask={setTask} />
        </CanWrite>
      )}
      {entry?.hasLeft ? (
        <p className="hint">{words.leftGroup}</p>
      ) : isEnded ? (
        <p className="hint">{words.signInToWrite}</p>
      ) : entry?.person?.isBlocked ? (
        <Blocked chat={chat} name={short} />
      ) : entry?.isAsking ? (
        <Stranger chat={chat} addedBy={entry.addedBy} />
      ) : isReadOnly ? (
        <p className="hint">{words.onlyAdminsPost}</p>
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

/** Returns the reply or edit that is being written. It ends when its message is deleted. */
function useTask(chat: string): [Task | undefined, (task: Task | undefined) => void] {
  const [task, setTask] = useState<Task>()
  const order = task?.message.order ?? 0
  const isDeleted = async (roost: Roost): Promise<boolean> => {
    const [message] = await roost.messagesFrom(chat, order, 1)
    return message?.order !== order || message.content.is === 'deleted'
  }
  return [useStored(`${chat} ${order}`, isDeleted, isAbout(chat)) ? undefined : task, setTask]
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

/** The line below the name: whether the person is there, or the number, or the members of a group. */
function Below({ chat: { id, person }, isTyping }: { chat: ChatEntry; isTyping: boolean }): ReactNode {
  const me = useRoost().account?.user
  const members = useMembers(id) ?? []
  const seen = useSeen(id, Boolean(person?.sees && !person.isBlocked))
  if (person?.isBlocked) return words.blocked
  if (isTyping) return words.isTyping
  if (id === ROOST_CHAT) return words.aboutAccount
  if (isService(id)) return isOfficial(id, person) && words.service
  if (!isGroup(id)) return isTrusted(id, person) ? seen || (person?.name && <bdi>{spaced(id)}</bdi>) : words.notInContacts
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

/** A message request: a stranger has written, or has added this user to a group. */
function Stranger({ chat, addedBy }: { chat: string; addedBy?: string }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  // The chat stays a request, so that no read receipt is sent.
  const dismiss = async (id: string): Promise<void> => {
    if (isGroup(id)) await roost.accounts.changeGroup({ group: id, remove: [roost.account?.user ?? ''] })
    else await roost.setBlocked(id, true)
    await roost.markRead(id)
    await roost.change(id, { isArchived: true })
  }
  const decline = (): Promise<void> => dismiss(chat).then(() => goBack('#'))
  const blockAndLeave = async (user: string): Promise<void> => {
    await roost.setBlocked(user, true)
    const others = (await roost.chats()).filter((it) => it.id !== chat && it.isAsking && !it.hasLeft && it.addedBy === user)
    for (const { id } of others) await dismiss(id)
    await decline()
  }
  return (
    <div className="ask">
      <p>{!isGroup(chat) ? words.stranger : addedBy ? words.strangersGroup : words.unknownGroup}</p>
      <Failure text={work.error} />
      <div>
        <button type="button" className="button bad" onClick={() => work.run(decline)}>
          {isGroup(chat) ? words.leave : words.block}
        </button>
        {addedBy && (
          <button type="button" className="button bad" onClick={() => work.run(() => blockAndLeave(addedBy))}>
            {words.blockAndLeave}
          </button>
        )}
        <button type="button" className="button go" onClick={() => void roost.change(chat, { isAsking: false })}>
          {words.accept}
        </button>
      </div>
    </div>
  )
}

function Blocked({ chat, name }: { chat: string; name: string }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  return (
    <div className="ask">
      <p>{words.youBlocked(name)}</p>
      <Failure text={work.error} />
      <button type="button" className="button" onClick={() => work.run(() => setBlocked(roost, chat, false))}>
        {words.unblock}
      </button>
    </div>
  )
}
