/** Settings panels: profile, devices, registration lock, blocked users and sign-out. */

import { type FormEvent, type ReactNode, useEffect, useRef, useState } from 'react'
import { type Device, type ProfilePatch, SYSTEM_CHAT } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { setBlocked } from '../chat_actions'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Avatar } from '../components/avatar'
import { AvatarPicker } from '../components/avatar_picker'
import { ConfirmDialog } from '../components/confirm_dialog'
import { Field, NameForm } from '../components/form'
import { Icon } from '../components/icon'
import { QrCode } from '../components/lazy_qr_code'
import { Panel } from '../components/panel'
import { Row, UserRow } from '../components/row'
import { formatPhoneNumber } from '../display_names'
import {
  affectsChat,
  affectsProfiles,
  useConnection,
  useProfile,
  useQuery,
  useRoost,
} from '../hooks'
import { formatDay, strings } from '../i18n'
import { RelaySetting } from '../lazy_calls'
import {
  areNotificationsEnabled,
  disableNotifications,
  enableNotifications,
  hasPushSubscription,
} from '../notifications'
import { currentPath, deviceLinkUrl, navigateBack, type PanelName, panelPath } from '../routes'
import { isSoundEnabled, setSoundEnabled } from '../sound'
import { SignOutDialog } from './sign_out'

export function Settings(): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [isSigningOut, setSigningOut] = useState(false)
  const me = roost.account?.user ?? ''
  const profile = useProfile(me)
  const name = profile?.name ?? ''
  const saveProfile = (patch: ProfilePatch): void => action.run(() => roost.setProfile(patch))
  const panelRow = (icon: string, name: string, panel: PanelName): ReactNode => (
    <Row icon={icon} name={name} href={panelPath(panel)} />
  )
  return (
    <Panel title={strings.settings}>
      <div className="profile">
        <AvatarPicker onSelect={(avatar) => saveProfile({ avatar })}>
          <Avatar id={me} profile={profile} />
        </AvatarPicker>
        {IS_EMBEDDED && <h2 dir="auto">{name}</h2>}
        <p>
          <bdi>{formatPhoneNumber(me)}</bdi>
        </p>
      </div>
      {!IS_EMBEDDED && (
        <NameForm
          label={strings.yourName}
          name={name}
          isBusy={action.isBusy}
          onSave={(name) => saveProfile({ name })}
        />
      )}
      {!IS_EMBEDDED && <p className="footnote">{strings.yourNameHint}</p>}
      <ErrorMessage text={action.error} />
      <ul className="rows">
        {panelRow('laptop', strings.devices, 'devices')}
        {panelRow('archive', strings.chatHistory, 'history')}
        {!IS_EMBEDDED && panelRow('lock', strings.registrationLock, 'lock')}
        {!IS_EMBEDDED && <Notifications />}
        {!IS_EMBEDDED && <Sound />}
        <RelaySetting />
        {panelRow('block', strings.blockedUsers, 'blocked')}
      </ul>
      {!IS_EMBEDDED && (
        <ul className="rows">
          <Row
            icon="sign-out"
            name={strings.signOut}
            isDestructive
            onPress={() => setSigningOut(true)}
          />
          <Row icon="trash" name={strings.deleteAccount} isDestructive href={panelPath('delete')} />
        </ul>
      )}
      {isSigningOut && <SignOutDialog onClose={() => setSigningOut(false)} />}
    </Panel>
  )
}

function Sound(): ReactNode {
  const [isOn, setOn] = useState(isSoundEnabled)
  const toggle = (): void => {
    setSoundEnabled(!isOn)
    setOn(!isOn)
  }
  const trailing = <span className="trailing">{isOn ? strings.on : strings.off}</span>
  return <Row icon="sound" name={strings.sound} trailing={trailing} onPress={toggle} />
}

function Notifications(): ReactNode {
  const roost = useRoost()
  const [state, setState] = useState<'on' | 'off' | 'denied'>()
  const refresh = async (): Promise<void> =>
    setState((await areNotificationsEnabled()) ? 'on' : 'off')
  // biome-ignore lint/correctness/useExhaustiveDependencies: reads the setting on mount
  useEffect(() => attempt(refresh), [])
  if (typeof Notification === 'undefined' || !navigator.serviceWorker) return null
  const toggle = async (): Promise<void> => {
    try {
      if (state === 'on') await disableNotifications(roost)
      setState(state === 'on' ? 'off' : (await enableNotifications(roost)) ? 'on' : 'denied')
    } catch (error) {
      await refresh()
      // Without a push service, notifications still work while a tab is open, as the row says.
      if (state === 'on' || !(await areNotificationsEnabled())) throw error
    }
  }
  const trailing = <span className="trailing">{state === 'on' ? strings.on : strings.off}</span>
  const subtitle =
    state === 'denied'
      ? strings.notAllowed
      : state === 'on' && !hasPushSubscription()
        ? strings.whileOpen
        : undefined
  return (
    <Row
      icon="bell"
      name={strings.notifications}
      subtitle={subtitle}
      trailing={trailing}
      onPress={toggle}
    />
  )
}

/**
 * Formats a number of days since the epoch, which the server counts in UTC. Uses noon UTC, because
 * it falls on the same date in nearly all time zones.
 */
const formatUtcDay = (days: number): string => formatDay((days + 0.5) * 86_400_000)

const OfflineHint = (): ReactNode =>
  useConnection().type === 'offline' && <p className="lead">{strings.listWhenOnline}</p>

export function Devices(): ReactNode {
  const roost = useRoost()
  const [deviceToRemove, setDeviceToRemove] = useState<Device>()
  const [removed, setRemoved] = useState<number[]>([])
  // The system chat has a notice for each device that is added or removed.
  const devices = useQuery(
    'devices',
    (roost) => roost.listDevices(),
    affectsChat(SYSTEM_CHAT),
  )?.devices.filter(({ number }) => !removed.includes(number))
  const remove = async ({ number }: Device, wipe: boolean): Promise<void> => {
    await roost.removeDevice(number, wipe)
    setRemoved((removed) => [...removed, number])
  }
  return (
    <Panel title={strings.devices} backTo={panelPath('settings')}>
      {!devices && <OfflineHint />}
      <ul className="rows">
        {devices?.map((device) => (
          <Row
            key={device.number}
            icon={/android|iphone|ipad|phone/i.test(device.name) ? 'phone' : 'laptop'}
            name={device.name}
            subtitle={
              device.isCurrent
                ? strings.thisBrowser
                : strings.lastActive(formatUtcDay(device.lastSeenDay))
            }
            onPress={device.isCurrent ? undefined : () => setDeviceToRemove(device)}
          />
        ))}
      </ul>
      <ul className="rows">
        {!IS_EMBEDDED && <Row icon="plus" name={strings.linkDevice} href={panelPath('link')} />}
      </ul>
      {deviceToRemove && (
        <ConfirmDialog
          title={strings.removeDevice(deviceToRemove.name)}
          text={strings.removeDeviceHint}
          onClose={() => setDeviceToRemove(undefined)}
          actions={[
            {
              text: strings.remove,
              isDestructive: true,
              onPress: () => remove(deviceToRemove, false),
            },
            {
              text: strings.removeAndDeleteChats,
              isDestructive: true,
              onPress: () => remove(deviceToRemove, true),
            },
          ]}
          cancelLabel={strings.keep}
        />
      )}
    </Panel>
  )
}

export function LinkDevice(): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [{ code, linkSecret }, setLink] = useState({ code: '', linkSecret: '' })
  const user = roost.account?.user ?? ''
  // biome-ignore lint/correctness/useExhaustiveDependencies: `action` changes on every render
  useEffect(() => {
    action.run(() => roost.createLinkCode().then(setLink))
  }, [roost])
  // A link code is single-use. Once it is used, go back to the device list, which shows the new
  // device.
  const lastAddedId = useQuery(
    'device added',
    async (roost) =>
      (await roost.getMessages(SYSTEM_CHAT, 10)).findLast(
        ({ content }) => content.type === 'accountChanged' && content.change === 'deviceAdded',
      )?.localId ?? 0,
    affectsChat(SYSTEM_CHAT),
  )
  const idAtOpen = useRef<number>(undefined)
  useEffect(() => {
    idAtOpen.current ??= lastAddedId
    // The user may have moved on while the notice was being read.
    if (lastAddedId && lastAddedId !== idAtOpen.current && currentPath() === panelPath('link'))
      navigateBack(panelPath('devices'))
  }, [lastAddedId])
  return (
    <Panel title={strings.linkDevice} backTo={panelPath('devices')}>
      <ol className="list">
        {strings.linkSteps.map((step) => (
          <li key={step}>{step}</li>
        ))}
      </ol>
      <ErrorMessage text={action.error} />
      <div className="card">
        <QrCode text={code && deviceLinkUrl(user, code, linkSecret)} label={strings.qrCode} />
        <p>{strings.linkManually}</p>
        <p>
          <bdi className="numeric">{formatPhoneNumber(user) || user}</bdi>
        </p>
        <span className="code" dir="ltr">
          {code.replace(/(.{4})(?=.)/g, '$1 ')}
        </span>
      </div>
    </Panel>
  )
}

export function RegistrationLock(): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [code, setCode] = useState('')
  const [savedLock, setSavedLock] = useState<boolean>()
  const deviceList = useQuery('devices', (roost) => roost.listDevices())
  const hasLock = savedLock ?? deviceList?.hasRegistrationLock
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    action.run(async () => {
      await (hasLock ? roost.setRegistrationLock('', code) : roost.setRegistrationLock(code))
      setCode('')
      setSavedLock(!hasLock)
    })
  }
  const input = { minLength: 6, maxLength: 64, required: true, autoComplete: 'off' }
  return (
    <Panel title={strings.registrationLock} backTo={panelPath('settings')}>
      <p className="lead">{strings.lockHint}</p>
      {hasLock !== undefined && (
        <form className="fields" onSubmit={submit}>
          <Field
            label={hasLock ? strings.lockCurrent : strings.lockNew}
            value={code}
            onChange={setCode}
            input={input}
          />
          {!hasLock && (
            <p className="warning">
              <Icon name="info" />
              <span>{strings.lockWarning}</span>
            </p>
          )}
          <ErrorMessage text={action.error} />
          <button
            type="submit"
            className={hasLock ? 'button danger wide' : 'button primary wide'}
            disabled={action.isBusy}
          >
            {hasLock ? strings.turnOff : strings.turnOn}
          </button>
        </form>
      )}
    </Panel>
  )
}

export function BlockedUsers(): ReactNode {
  const roost = useRoost()
  const users = useQuery('blocked', (roost) => roost.getBlocked(), affectsProfiles())
  const unblock = (user: string): void => attempt(() => setBlocked(roost, user, false))
  return (
    <Panel title={strings.blockedUsers} backTo={panelPath('settings')}>
      {users?.length === 0 && <p className="lead">{strings.noBlockedUsers}</p>}
      <ul className="rows">
        {users?.map(({ id: user }) => (
          <UserRow
            key={user}
            id={user}
            trailing={
              <button type="button" className="link-button" onClick={() => unblock(user)}>
                {strings.unblock}
              </button>
            }
          />
        ))}
      </ul>
    </Panel>
  )
}
