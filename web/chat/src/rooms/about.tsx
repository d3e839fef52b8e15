/** About a person or a group, and what can be done with the chat. */

import type { ReactNode } from 'react'
import { type ChatEntry, isGroup } from 'roost-client'
import { fullAddressOf, isPerson, isOfficial, isTrusted, nameOf, shortNameOf } from '../names'
import { Face } from '../parts/face'
import { Icon } from '../parts/icon'
import { Failure, Room, Row, useWork } from '../parts/room'
import { chatAddress } from '../place'
import { setBlocked, useChat, useRoost } from '../roost'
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
  const blocked = person?.isBlocked ?? false
  const toggle = (): void => work.run(() => setBlocked(roost, id, !blocked))
  const show = (): void => work.run(() => roost.setPresenceShared(id, !person?.isSeen))
  const name = nameOf(id, person)
  return (
    <Room title={words.aboutChat} back={chatAddress(id)}>
      <div className="self">
        <Face id={id} person={person} />
        <h2 dir="auto">{name}</h2>
        <p>{isOfficial(id, person) ? words.serviceHint : <bdi>{fullAddressOf(id)}</bdi>}</p>
        {!isTrusted(id, person) && <p>{words.notInContacts}</p>}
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
        <Row icon="block" name={blocked ? words.unblock : words.block} isBad={!blocked} onPress={toggle} />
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
