/** A group: its name and picture, its members and their roles, invitations, and who has a message. */

import { type ReactNode, useState } from 'react'
import { type ChatEntry, Code, GroupRole, Refusal, type Roost } from 'roost-client'
import { previewText } from '../excerpt'
import { nameOf } from '../names'
import { Face, Tick, useName } from '../parts/face'
import { Wren } from '../parts/icon'
import { reasonOf } from '../parts/refusal'
import { type Answer, FaceChooser, Failure, NameForm, PersonRow, Qr, Question, Room, Row, useWork } from '../parts/room'
import { chatAddress, go, goInstead, joinAddress } from '../place'
import { isAbout, useMembers, useMessage, useRoost, useStored } from '../roost'
import { dayName, timeOf, words } from '../words'
import { People } from './new_chat'

type Change = Omit<Extract<Parameters<Roost['accounts']['changeGroup']>[0], { $typeName?: undefined }>, 'group'>

const ROLES: Partial<Record<GroupRole, string>> = { [GroupRole.OWNER]: words.owner, [GroupRole.ADMIN]: words.administrator }

export function Group({ chat: { id, person, hasLeft }, children }: { chat: ChatEntry; children: ReactNode }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const me = roost.account?.user ?? ''
  const [adding, setAdding] = useState<string[]>()
  const [isLeaving, setLeaving] = useState(false)
  const members = useMembers(id) ?? []
  const myRole = members.find(({ user }) => user === me)?.role ?? GroupRole.MEMBER
  const isAdmin = myRole > GroupRole.MEMBER
  const change = (change: Change): void =>
    work.run(async () => {
      await roost.accounts.changeGroup({ group: id, ...change })
      setAdding(undefined)
      await roost.change(id, {})
    })
  const name = nameOf(id, person)
  if (adding) {
    const add = (
      <button type="button" className="button go wide" disabled={work.isBusy || adding.length === 0} onClick={() => change({ add: adding })}>
        {words.addPeople}
      </button>
    )
    return (
      <Room title={words.addPeople} back={chatAddress(id)} foot={add}>
        <Failure text={work.error} />
        <People chosen={adding} without={members.map(({ user }) => user)} onChange={setAdding} />
      </Room>
    )
  }
  const face = <Face id={id} person={person} />
  return (
    <Room title={words.aboutGroup} back={chatAddress(id)}>
      <div className="self">
        {isAdmin ? <FaceChooser onChoose={(picture) => change({ picture: { picture, pictureType: 'image/jpeg' } })}>{face}</FaceChooser> : face}
        {!isAdmin && <h2 dir="auto">{name}</h2>}
        {members.length > 0 && <p>{words.countPeople(members.length)}</p>}
      </div>
      {isAdmin && <NameForm label={words.groupName} name={name} isBusy={work.isBusy} onSave={(name) => change({ name })} />}
      <Failure text={work.error} />
      <ul className="rows">
        {members.map(({ user, role }) => (
          <Member key={user} user={user} role={role} myRole={myRole} onChange={change} />
        ))}
        {isAdmin && <Row icon="plus" name={words.addPeople} onPress={() => setAdding([])} />}
      </ul>
      {isAdmin && !IS_ELEMENT && <Invitation group={id} name={name} />}
      {children}
      <ul className="rows">{!hasLeft && <Row icon="out" name={words.leaveGroup} isBad onPress={() => setLeaving(true)} />}</ul>
      {isLeaving && (
        <Question
          title={words.leaveQuestion(name)}
          text={myRole === GroupRole.OWNER && members.length > 1 ? words.leaveAsOwner : words.leaveHint}
          answers={[{ text: words.leave, isBad: true, onPress: () => change({ remove: [me] }) }]}
          onClose={() => setLeaving(false)}
        />
      )}
    </Room>
  )
}

function Member(props: { user: string; role: GroupRole; myRole: GroupRole; onChange: (change: Change) => void }): ReactNode {
  const { user, role, myRole, onChange } = props
  const [isAsking, setAsking] = useState(false)
  const name = useName(user)
  const isMe = useRoost().account?.user === user
  const answers: Answer[] = [{ text: words.writeMessage, onPress: () => go(chatAddress(user)) }]
  if (myRole === GroupRole.OWNER) {
    const [text, next] = role === GroupRole.MEMBER ? [words.makeAdmin, GroupRole.ADMIN] : [words.makeMember, GroupRole.MEMBER]
    answers.push({ text, onPress: () => onChange({ roles: [{ user, role: next }] }) })
  }
  if (myRole > GroupRole.MEMBER && role !== GroupRole.OWNER) {
    answers.push({ text: words.removeFromGroup, isBad: true, onPress: () => onChange({ remove: [user] }) })
  }
  return (
    <>
      <PersonRow id={user} end={<span className="end">{ROLES[role]}</span>} onPress={isMe ? undefined : () => setAsking(true)} />
      {isAsking && (
        <li>
          <Question title={name} answers={answers} onClose={() => setAsking(false)} />
        </li>
      )}
    </>
  )
}

function Invitation({ group, name }: { group: string; name: string }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [link, setLink] = useState<string>()
  const [copied, setCopied] = useState<string>()
  const invite = (): void =>
    work.run(async () => {
      const { code } = await roost.accounts.createGroupInvite({ group })
      setLink(`${location.origin}${location.pathname}${joinAddress(group, code, name)}`)
    })
  return (
    <>
      <ul className="rows">
        <Row icon="link" name={link ? words.newLink : words.inviteByLink} small={words.newLinkHint} onPress={invite} />
      </ul>
      <Failure text={work.error} />
      {link && (
        <div className="card">
          <p className="lead">{words.inviteHint(name)}</p>
          <Qr text={link} label={words.qrCode} />
          <p className="foot" dir="ltr">
            {link}
          </p>
          <button type="button" className="button wide" onClick={() => void navigator.clipboard.writeText(link).then(() => setCopied(link))}>
            {copied === link ? words.copied : words.copy}
          </button>
        </div>
      )}
    </>
  )
}

/** Opens an invitation link. */
export function Join({ group, code, name }: { group: string; code: string; name: string }): ReactNode {
  const roost = useRoost()
  const work = useWork((error) => (error instanceof Refusal && [Code.NOT_FOUND, Code.FORBIDDEN].includes(error.code) ? words.invitationEnded : reasonOf(error)))
  const join = (): void =>
    work.run(async () => {
      await roost.accounts.joinGroup({ group, code })
      await roost.change(group, { hasLeft: false, isAsking: false, isArchived: false })
      goInstead(chatAddress(group))
    })
  return (
    <Room title={words.invited}>
      <div className="blank">
        <Face id={group} person={{ id: group, name, atMs: 0 }} />
        {name && <h2 dir="auto">{name}</h2>}
        <p>{words.invitedHint}</p>
        <Failure text={work.error} />
        <button type="button" className="button go" disabled={work.isBusy} onClick={join}>
          {words.join}
        </button>
      </div>
    </Room>
  )
}

/** Which members have a message of this user, and which have read it. */
export function Readers({ chat, order }: { chat: string; order: number }): ReactNode {
  const me = useRoost().account?.user
  const message = useMessage(chat, order)
  const members = useMembers(chat)
  const seq = message?.place?.seq
  const read = async (roost: Roost) => (seq === undefined ? undefined : roost.accounts.getGroupTicks({ group: chat, seq: BigInt(seq) }))
  const ticks = useStored(`${chat} ${seq}`, read, isAbout(chat))
  const { readBy = [], deliveredTo = [], recipients = 0, delivered = 0 } = ticks ?? {}
  const missed = message?.notDeliveredTo ?? []
  // Members stand in the order in which they have joined. Those who came after the message never get it.
  const others = members?.map(({ user }) => user).filter((user) => user !== me && ![readBy, deliveredTo, missed].some((list) => list.includes(user)))
  const waiting = others?.slice(0, recipients - delivered) ?? []
  return (
    <Room title={words.readers} back={chatAddress(chat)}>
      {message && (
        <p className="cite">
          <span dir="auto">{previewText(message.content)}</span>
          <small>{words.dayAt(dayName(message.atMs), timeOf(message.atMs))}</small>
        </p>
      )}
      {!ticks && <p className="foot">{words.readersHint}</p>}
      <Shelf title={words.read} tick="read" users={readBy} />
      <Shelf title={words.delivered} tick="delivered" users={deliveredTo.filter((user) => !readBy.includes(user))} />
      <Shelf title={words.waitingFor} tick="accepted" users={waiting} />
      {waiting.length > 0 && (
        <p className="safe">
          <Wren hasPerch />
          {words.waitingForHint}
        </p>
      )}
      <Shelf title={words.mailboxFull} users={missed} />
    </Room>
  )
}

function Shelf({ title, tick, users }: { title: string; tick?: 'read' | 'delivered' | 'accepted'; users: string[] }): ReactNode {
  if (users.length === 0) return null
  return (
    <section aria-label={title}>
      <h2 className="shelf counted">
        <span aria-hidden="true">{tick && <Tick sent={{ is: tick }} />}</span>
        {title}
        <span className="num">{users.length}</span>
      </h2>
      <ul className="rows">
        {users.map((user) => (
          <PersonRow key={user} id={user} />
        ))}
      </ul>
    </section>
  )
}
