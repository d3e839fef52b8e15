/** The account: name, devices, registration lock, blocked people, and the way out. */

import { type FormEvent, type ReactNode, useEffect, useState } from 'react'
import { ROOST_CHAT } from 'roost-client'
import { spaced } from '../names'
import { areOn, comeAlways, turnOff, turnOn } from '../notices'
import { Face } from '../parts/face'
import { Icon } from '../parts/icon'
import { FaceChooser, Failure, Field, NameForm, PersonRow, Qr, Question, Room, Row, useWork } from '../parts/room'
import { goBack, linkAddress, type Room as RoomName, roomAddress } from '../place'
import { isAbout, setBlocked, useChat, useConnection, useRoost, useStored } from '../roost'
import { dayName, words } from '../words'
import { SignOut } from './leave'

export function Settings(): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [isLeaving, setLeaving] = useState(false)
  const me = roost.account?.user ?? ''
  const profile = useStored('profile', (roost) => roost.accounts.getProfile({ user: me }), isAbout(me))
  const known = useChat(me)?.person
  const { name = '', picture } = profile ?? known ?? {}
  const change = (change: { name: string } | { picture: Uint8Array<ArrayBuffer>; pictureType: string }): void =>
    work.run(async () => {
      // A profile that could not be read must not be replaced by half of one.
      const { name, picture, pictureType, forContacts, isUnlisted } = await roost.accounts.getProfile({ user: me })
      await roost.accounts.setProfile({ name, picture, pictureType, forContacts, isUnlisted, ...change })
      roost.refresh(me)
    })
  const room = (icon: string, name: string, room: RoomName): ReactNode => <Row icon={icon} name={name} href={roomAddress(room)} />
  return (
    <Room title={words.settings}>
      <div className="self">
        <FaceChooser onChoose={(picture) => change({ picture, pictureType: 'image/jpeg' })}>
          <Face id={me} person={{ id: me, name, picture, atMs: 0 }} />
        </FaceChooser>
        {IS_ELEMENT && <h2 dir="auto">{name}</h2>}
        <p>
          <bdi>{spaced(me)}</bdi>
        </p>
      </div>
      {!IS_ELEMENT && <NameForm label={words.yourName} name={name} isBusy={work.isBusy} onSave={(name) => change({ name })} />}
      {!IS_ELEMENT && <p className="foot">{words.yourNameHint}</p>}
      <Failure text={work.error} />
      <ul className="rows">
        {room('laptop', words.devices, 'devices')}
        {!IS_ELEMENT && room('lock', words.registrationLock, 'lock')}
        {!IS_ELEMENT && <Notifications />}
        {room('block', words.blockedPeople, 'blocked')}
      </ul>
      {!IS_ELEMENT && (
        <ul className="rows">
          <Row icon="out" name={words.signOut} isBad onPress={() => setLeaving(true)} />
          <Row icon="bin" name={words.deleteAccount} isBad href={roomAddress('delete')} />
        </ul>
      )}
      {isLeaving && <SignOut onClose={() => setLeaving(false)} />}
    </Room>
  )
}

function Notifications(): ReactNode {
  const roost = useRoost()
  const [state, setState] = useState<'on' | 'off' | 'denied'>()
  useEffect(() => void areOn().then((isOn) => setState(isOn ? 'on' : 'off')), [])
  if (typeof Notification === 'undefined' || !navigator.serviceWorker) return null
  const toggle = async (): Promise<void> => {
    if (state === 'on') await turnOff(roost)
    setState(state === 'on' ? 'off' : (await turnOn(roost)) ? 'on' : 'denied')
  }
  const press = (): void => void toggle().catch(() => areOn().then((isOn) => setState(isOn ? 'on' : 'off')))
  const end = <span className="end">{state === 'on' ? words.on : words.off}</span>
  const small = state === 'denied' ? words.notAllowed : state === 'on' && !comeAlways() ? words.whileOpen : undefined
  return <Row icon="bell" name={words.notifications} small={small} end={end} onPress={press} />
}

/** The server counts days in UTC. Their noon has the same date in nearly all time zones. */
const day = (days: number): string => dayName((days + 0.5) * 86_400_000)

const WhenOnline = (): ReactNode => useConnection().is === 'offline' && <p className="lead">{words.listWhenOnline}</p>

export function Devices(): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [removing, setRemoving] = useState<string>()
  const devices = useStored('devices', async (roost) => (await roost.accounts.listDevices({})).devices)
  const remove = (name: string): void =>
    work.run(async () => {
      await roost.accounts.removeDevice({ name })
      await roost.change(roost.account?.user ?? '', {})
    })
  return (
    <Room title={words.devices} back={roomAddress('settings')}>
      <Failure text={work.error} />
      {!devices && <WhenOnline />}
      <ul className="rows">
        {devices?.map(({ name, isCaller, seenDay }) => (
          <Row
            key={name}
            icon={/android|iphone|ipad|phone/i.test(name) ? 'phone' : 'laptop'}
            name={name}
            small={isCaller ? words.thisBrowser : words.lastSeen(day(seenDay))}
            onPress={isCaller ? undefined : () => setRemoving(name)}
          />
        ))}
      </ul>
      <ul className="rows">{!IS_ELEMENT && <Row icon="plus" name={words.linkDevice} href={roomAddress('link')} />}</ul>
      {removing && (
        <Question
          title={words.removeDevice(removing)}
          text={words.removeDeviceHint}
          onClose={() => setRemoving(undefined)}
          answers={[{ text: words.remove, isBad: true, onPress: () => remove(removing) }]}
          no={words.keep}
        />
      )}
    </Room>
  )
}

export function LinkDevice(): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [code, setCode] = useState('')
  const user = roost.account?.user ?? ''
  useEffect(() => {
    work.run(async () => setCode((await roost.accounts.createLinkCode({})).code))
  }, [roost])
  // A code works once. The list of devices shows who has used it.
  useEffect(() => {
    const openedMs = Date.now()
    return roost.subscribe(async (change) => {
      const [last] = isAbout(ROOST_CHAT)(change) ? await roost.messages(ROOST_CHAT, 1) : []
      const isAdded = last?.content.is === 'account' && last.content.change.is === 'device-added'
      if (isAdded && last.order >= openedMs * 1000) goBack(roomAddress('devices'))
    })
  }, [roost])
  return (
    <Room title={words.linkDevice} back={roomAddress('devices')}>
      <ol className="list">
        {words.linkSteps.map((step) => (
          <li key={step}>{step}</li>
        ))}
      </ol>
      <Failure text={work.error} />
      <div className="card">
        <Qr text={code && linkAddress(user, code)} label={words.qrCode} />
        <p>{words.linkByHand}</p>
        <p>
          <bdi className="num">{spaced(user) || user}</bdi>
        </p>
        <span className="code" dir="ltr">{code.replace(/(.{4})(?=.)/g, '$1 ')}</span>
      </div>
    </Room>
  )
}

export function Lock(): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [code, setCode] = useState('')
  const hasLock = useStored('lock', async (roost) => (await roost.accounts.listDevices({})).hasRegistrationLock)
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    work.run(async () => {
      await roost.accounts.setRegistrationLock(hasLock ? { lock: '', current: code } : { lock: code, current: '' })
      setCode('')
      await roost.change(roost.account?.user ?? '', {})
    })
  }
  const input = { minLength: 6, maxLength: 64, required: true, autoComplete: 'off' }
  return (
    <Room title={words.registrationLock} back={roomAddress('settings')}>
      <p className="lead">{words.lockHint}</p>
      {hasLock !== undefined && (
        <form className="fields" onSubmit={submit}>
          <Field label={hasLock ? words.lockCurrent : words.lockNew} value={code} onChange={setCode} input={input} />
          {!hasLock && (
            <p className="warn">
              <Icon name="info" />
              <span>{words.lockWarning}</span>
            </p>
          )}
          <Failure text={work.error} />
          <button className={hasLock ? 'button bad wide' : 'button go wide'} disabled={work.isBusy}>
            {hasLock ? words.turnOff : words.turnOn}
          </button>
        </form>
      )}
    </Room>
  )
}

export function Blocked(): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const users = useStored('blocked', async (roost) => (await roost.accounts.listBlocked({})).users)
  const unblock = (user: string): void => work.run(() => setBlocked(roost, user, false))
  return (
    <Room title={words.blockedPeople} back={roomAddress('settings')}>
      <Failure text={work.error} />
      {!users && <WhenOnline />}
      {users?.length === 0 && <p className="lead">{words.nobodyBlocked}</p>}
      <ul className="rows">
        {users?.map((user) => (
          <PersonRow
            key={user}
            id={user}
            end={
              <button type="button" className="as-link" onClick={() => unblock(user)}>
                {words.unblock}
              </button>
            }
          />
        ))}
      </ul>
    </Room>
  )
}
