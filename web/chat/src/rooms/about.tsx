/** About a person or a group, and what can be done with the chat. */

import type { ReactNode } from 'react'
import { type ChatEntry, isGroup, Subscription } from 'roost-client'
import { isPerson, nameOf, shortNameOf, spaced } from '../names'
import { Face } from '../parts/face'
import { Icon } from '../parts/icon'
import { Failure, Room, Row, useWork } from '../parts/room'
import { chatAddress } from '../place'
import { isAbout, useChat, useRoost, useStored } from '../roost'
import { words } from '../words'
import { Group } from './group'

export function About({ chat }: { chat: string }): ReactNode {
  const entry = useChat(chat)
  if (!entry) return null
  if (isPerson(chat)) return <Person chat={entry} />
  const rows = <ChatRows chat={entry} />
  if (isGroup(chat)) return <Group chat={entry}>{rows}</Group>
  return (
    <Room title={words.aboutChat} back={chatAddress(chat)}>
      {rows}
    </Room>
  )
}

function Person({ chat }: { chat: ChatEntry }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const { id, person } = chat
  const blocked = useStored(`blocked ${id}`, async (roost) => (await roost.accounts.listBlocked({})).users.includes(id), isAbout(id))
  const toggle = (): void =>
    work.run(async () => {
      await roost.accounts.setBlocked({ user: id, blocked: !blocked })
      await roost.change(id, {})
    })
  const show = (): void =>
    work.run(async () => {
      const step = person?.isSeen ? Subscription.UNSUBSCRIBED : Subscription.SUBSCRIBED
      await roost.accounts.subscribe({ user: id, step })
    })
  const name = nameOf(id, person)
  return (
    <Room title={words.aboutChat} back={chatAddress(id)}>
      <div className="self">
        <Face id={id} person={person} />
        <h2 dir="auto">{name}</h2>
        <p>
          <bdi>{spaced(id)}</bdi>
        </p>
      </div>
      <ChatRows chat={chat} />
      <Failure text={work.error} />
      {person?.isSeen !== undefined && (
        <ul className="rows">
          <li>
            <label className="row">
              <span className="pad">
                <Icon name="eye" />
              </span>
              <span>
                <b>{words.showOnline}</b>
                <small>{words.showOnlineHint(shortNameOf(id, person))}</small>
              </span>
              <input
                className="switch"
                type="checkbox"
                role="switch"
                checked={person.isSeen}
                disabled={work.isBusy || !(person.isSeen || person.asks)}
                onChange={show}
              />
            </label>
          </li>
        </ul>
      )}
      <ul className="rows">
        {blocked !== undefined && <Row icon="block" name={blocked ? words.unblock : words.block} isBad={!blocked} onPress={toggle} />}
      </ul>
    </Room>
  )
}

/** What this device does with a chat. */
function ChatRows({ chat }: { chat: ChatEntry }): ReactNode {
  const roost = useRoost()
  const { id, isPinned, isMuted, isArchived } = chat
  return (
    <ul className="rows">
      <Row icon="pin" name={isPinned ? words.unpin : words.pinChat} onPress={() => void roost.change(id, { isPinned: !isPinned })} />
      <Row icon={isMuted ? 'bell' : 'mute'} name={isMuted ? words.unmute : words.mute} onPress={() => void roost.change(id, { isMuted: !isMuted })} />
      <Row icon="archive" name={isArchived ? words.unarchive : words.archive} onPress={() => void roost.change(id, { isArchived: !isArchived })} />
    </ul>
  )
}
