/** Settings panels: profile, devices, registration lock, blocked users and sign-out. */

import { type FormEvent, type ReactNode, useEffect, useState } from 'react'
import { SYSTEM_CHAT } from 'roost-sdk-js'
import { type ProfileChanges, setBlocked, updateOwnProfile } from '../chat_actions'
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
import { affectsChat, useChat, useConnection, useQuery, useRoost } from '../hooks'
import { formatDay, strings } from '../i18n'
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
  const profile = useQuery(
    'profile',
    (roost) => roost.accounts.getProfile({ user: me }),
    affectsChat(me),
  )
  const cachedProfile = useChat(me)?.profile
  const { name = '', avatar } = profile ?? cachedProfile ?? {}
  const saveProfile = (changes: ProfileChanges): void =>
    action.run(() => updateOwnProfile(roost, changes))
  const panelRow = (icon: string, name: string, panel: PanelName): ReactNode => (
    <Row icon={icon} name={name} href={panelPath(panel)} />
  )
  return (
    <Panel title={strings.settings}>
      <div className="profile">
        <AvatarPicker onSelect={(avatar) => saveProfile({ avatar, avatarType: 'image/jpeg' })}>
          <Avatar id={me} profile={{ id: me, name, avatar, fetchedAtMs: 0 }} />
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
  useEffect(() => void areNotificationsEnabled().then((isOn) => setState(isOn ? 'on' : 'off')), [])
  if (typeof Notification === 'undefined' || !navigator.serviceWorker) return null
  const toggle = async (): Promise<void> => {
    if (state === 'on') await disableNotifications(roost)
    setState(state === 'on' ? 'off' : (await enableNotifications(roost)) ? 'on' : 'denied')
  }
  const handlePress = (): void =>
    void toggle().catch(() =>
      areNotificationsEnabled().then((isOn) => setState(isOn ? 'on' : 'off')),
    )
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
      onPress={handlePress}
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
  const action = useAsyncAction()
  const [deviceToRemove, setDeviceToRemove] = useState<{ name: string; device: number }>()
  const devices = useQuery(
    'devices',
    async (roost) => (await roost.accounts.listDevices({})).devices,
  )
  const remove = (device: number): void =>
    action.run(async () => {
      await roost.accounts.removeDevice({ device })
      // An empty update emits `changed`, which refetches the device list.
      await roost.updateChat(roost.account?.user ?? '', {})
    })
  return (
    <Panel title={strings.devices} backTo={panelPath('settings')}>
      <ErrorMessage text={action.error} />
      {!devices && <OfflineHint />}
      <ul className="rows">
        {devices?.map(({ name, device, isCaller, lastSeenDay }) => (
          <Row
            key={name}
            icon={/android|iphone|ipad|phone/i.test(name) ? 'phone' : 'laptop'}
            name={name}
            subtitle={
              isCaller ? strings.thisBrowser : strings.lastActive(formatUtcDay(lastSeenDay))
            }
            onPress={isCaller ? undefined : () => setDeviceToRemove({ name, device })}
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
              onPress: () => remove(deviceToRemove.device),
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
  const [{ code, secret }, setLink] = useState({ code: '', secret: '' })
  const user = roost.account?.user ?? ''
  // biome-ignore lint/correctness/useExhaustiveDependencies: `action` changes on every render
  useEffect(() => {
    action.run(async () => {
      const { code } = await roost.accounts.createLinkCode({})
      setLink({ code, secret: await (await roost.history()).createLinkSecret() })
    })
  }, [roost])
  // A link code is single-use. Once it is used, go back to the device list, which shows the new
  // device.
  useEffect(() => {
    const openedAtMs = Date.now()
    return roost.subscribe(async (event) => {
      const [last] = affectsChat(SYSTEM_CHAT)(event) ? await roost.getMessages(SYSTEM_CHAT, 1) : []
      // The user may have moved on while the message was being read.
      if (currentPath() !== panelPath('link')) return
      const isDeviceAdded =
        last?.content.type === 'account' && last.content.change.type === 'device-added'
      // Sort keys are based on the time in microseconds.
      if (isDeviceAdded && last.sortKey >= openedAtMs * 1000) navigateBack(panelPath('devices'))
    })
  }, [roost])
  return (
    <Panel title={strings.linkDevice} backTo={panelPath('devices')}>
      <ol className="list">
        {strings.linkSteps.map((step) => (
          <li key={step}>{step}</li>
        ))}
      </ol>
      <ErrorMessage text={action.error} />
      <div className="card">
        <QrCode text={code && deviceLinkUrl(user, code, secret)} label={strings.qrCode} />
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
  const hasLock = useQuery(
    'lock',
    async (roost) => (await roost.accounts.listDevices({})).hasRegistrationLock,
  )
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    action.run(async () => {
      await roost.accounts.setRegistrationLock(
        hasLock ? { lock: '', current: code } : { lock: code, current: '' },
      )
      setCode('')
      // An empty update emits `changed`, which refetches the lock state.
      await roost.updateChat(roost.account?.user ?? '', {})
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
  const action = useAsyncAction()
  const users = useQuery('blocked', async (roost) => (await roost.accounts.listBlocked({})).users)
  const unblock = (user: string): void => action.run(() => setBlocked(roost, user, false))
  return (
    <Panel title={strings.blockedUsers} backTo={panelPath('settings')}>
      <ErrorMessage text={action.error} />
      {!users && <OfflineHint />}
      {users?.length === 0 && <p className="lead">{strings.noBlockedUsers}</p>}
      <ul className="rows">
        {users?.map((user) => (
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
