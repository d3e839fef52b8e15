/** Finds people by name or number, and makes groups. */

import { type FormEvent, type ReactNode, useEffect, useState } from 'react'
import { type ChatEntry, Code } from 'roost-client'
import { Invite } from '../chats/chats'
import { texts } from '../element/texts'
import { isPerson, isTrusted, nameOf, spaced } from '../names'
import { Face, matches } from '../parts/face'
import { Failure, Field, PersonRow, Room, Row, useWork } from '../parts/room'
import { chatAddress, goInstead, roomAddress } from '../place'
import { useChats, useRoost } from '../roost'
import { words } from '../words'

/** The shortest number that is looked up while people type. */
const DIGITS_MIN = 7
const PAUSE_MS = 400

/** A link can open a chat with any id. The server then rejects the first message. */
function isExistingUser({ id, lastMessage }: ChatEntry): boolean {
  const sent = lastMessage?.sent
  return isPerson(id) && !(sent?.is === 'refused' && [Code.NOT_FOUND, Code.INVALID].includes(sent.code))
}

export function NewChat(): ReactNode {
  const roost = useRoost()
  const [term, setTerm] = useState('')
  const [found, setFound] = useState<{ phone: string; user?: string }>()
  const work = useWork()
  const chats = useChats() ?? []
  const known = chats.filter((chat) => isExistingUser(chat) && matches(chat, term.trim()))
  const phone = term.trim()
  const isNumber = !IS_ELEMENT && /^[\s\d+()/.-]+$/.test(term) && phone.replace(/\D/g, '').length >= DIGITS_MIN
  useEffect(() => {
    if (!isNumber) return work.clear()
    const timer = setTimeout(() => {
      work.run(async () => {
        const [contact] = await roost.findContacts([phone])
        setFound({ phone, user: contact?.user })
      })
    }, PAUSE_MS)
    return () => clearTimeout(timer)
  }, [roost, isNumber, phone])
  const user = found?.phone === phone ? found.user : undefined
  const people = user && !known.some((chat) => chat.id === user) ? [user, ...known.map(({ id }) => id)] : known.map(({ id }) => id)
  const onKeyDown = ({ key }: { key: string }): void => {
    if (key === 'Enter' && people.length === 1 && people[0]) goInstead(chatAddress(people[0]))
  }
  return (
    <Room title={words.newChat}>
      <Field label={IS_ELEMENT ? texts.name : words.nameOrNumber} value={term} onChange={setTerm} input={{ autoFocus: true, autoComplete: 'off', onKeyDown }} />
      <Failure text={work.error} />
      {phone && !isNumber && people.length === 0 && <p className="hint">{words.nothingFound}</p>}
      {!phone && (
        <ul className="rows">
          <Row icon="people" name={words.newGroup} href={roomAddress('group')} />
        </ul>
      )}
      {people.length > 0 && (
        <section>
          <h2 className="shelf">{IS_ELEMENT ? words.people : words.onRoost}</h2>
          <ul className="rows">
            {people.map((id) => (
              <PersonRow key={id} id={id} small={known.some((chat) => chat.id === id && chat.person?.name && isTrusted(id, chat.person)) ? spaced(id) : undefined} onPress={() => goInstead(chatAddress(id))} />
            ))}
          </ul>
        </section>
      )}
      {found?.phone === phone && !user && known.length === 0 && (
        <div className="blank">
          <Face id={phone} />
          <h2>{words.notHere}</h2>
          <p>{words.notHereHint(phone)}</p>
          <Invite />
        </div>
      )}
    </Room>
  )
}

/** Chooses people, for a new group or for one that exists. */
export function People(props: { chosen: string[]; without?: string[]; onChange: (chosen: string[]) => void }): ReactNode {
  const { chosen, without = [], onChange } = props
  const chats = useChats() ?? []
  const me = useRoost().account?.user
  const people = chats.filter((chat) => isExistingUser(chat) && chat.id !== me && !without.includes(chat.id))
  return <Choice chats={people} chosen={chosen} onChange={onChange} />
}

/** A list of chats with a box for each. */
export function Choice(props: {
  chats: ChatEntry[]
  chosen: string[]
  onChange: (chosen: string[]) => void
}): ReactNode {
  const { chats, chosen, onChange } = props
  const toggle = (id: string): void =>
    onChange(chosen.includes(id) ? chosen.filter((other) => other !== id) : [...chosen, id])
  return (
    <ul className="rows">
      {chats.map(({ id, person }) => (
        <li key={id}>
          <label className="row">
            <Face id={id} person={person} />
            <span>
              <b className="one" dir="auto">
                {nameOf(id, person)}
              </b>
            </span>
            <input className="check" type="checkbox" checked={chosen.includes(id)} onChange={() => toggle(id)} />
          </label>
        </li>
      ))}
    </ul>
  )
}

export function NewGroup(): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [name, setName] = useState('')
  const [members, setMembers] = useState<string[]>([])
  const [group] = useState(() => `group.${crypto.randomUUID()}`)
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    work.run(async () => {
      await roost.accounts.createGroup({ group, name: name.trim(), members })
      await roost.change(group, {})
      goInstead(chatAddress(group))
    })
  }
  const create = (
    <button form="group" className="button go wide" disabled={work.isBusy || !name.trim()}>
      {words.createGroup(members.length + 1)}
    </button>
  )
  return (
    <Room title={words.newGroup} back={roomAddress('new')} foot={create}>
      <form id="group" onSubmit={submit}>
        <Field label={words.groupName} value={name} onChange={setName} input={{ autoFocus: true, maxLength: 60 }} />
      </form>
      <Failure text={work.error} />
      <People chosen={members} onChange={setMembers} />
    </Room>
  )
}
