/** The info panel of a user or group, with the chat's settings. */

import type { ReactNode } from 'react'
import { type Chat, isGroup, SYSTEM_CHAT } from 'roost-sdk-js'
import { setBlocked } from '../chat_actions'
import { useChatOptions } from '../chat_list/chat_options'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Avatar } from '../components/avatar'
import { NameForm } from '../components/form'
import { Icon } from '../components/icon'
import { Panel } from '../components/panel'
import { Row } from '../components/row'
import {
  displayName,
  fullUserLabel,
  isDirectChat,
  isOfficial,
  isTrusted,
  shortName,
} from '../display_names'
import { useAccount, useChat, useRoost } from '../hooks'
import { strings } from '../i18n'
import { chatPath, navigate, reportPath, verifyPath } from '../routes'
import { GroupInfo } from './group'

export function ChatInfo({ chat }: { chat: string }): ReactNode {
  const view = useChat(chat)
  if (!view) return null
  if (isDirectChat(chat)) return <UserInfo chat={view} />
  const settings = <ChatSettings chat={view} />
  if (isGroup(chat)) return <GroupInfo chat={view}>{settings}</GroupInfo>
  return (
    <Panel title={strings.chatInfo} backTo={chatPath(chat)}>
      {settings}
    </Panel>
  )
}

function UserInfo({ chat }: { chat: Chat }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const canReport = useAccount()?.canReport
  const { id, profile } = chat
  const isBlocked = profile.isBlocked
  const toggleBlocked = (): void => action.run(() => setBlocked(roost, id, !isBlocked))
  const togglePresence = (): void =>
    action.run(() => roost.setPresenceShared(id, !profile.isSubscriber))
  const name = displayName(id, profile)
  return (
    <Panel title={strings.chatInfo} backTo={chatPath(id)}>
      <div className="profile">
        <Avatar id={id} profile={profile} />
        <h2 dir="auto">{name}</h2>
        <p>
          {isOfficial(id, profile) ? strings.officialAccountHint : <bdi>{fullUserLabel(id)}</bdi>}
        </p>
        {!isTrusted(id, profile) && <p>{strings.notInContacts}</p>}
      </div>
      <NameForm
        label={strings.contactName}
        name={profile.contactName}
        isOptional
        isBusy={action.isBusy}
        onSave={(name) => action.run(() => roost.setContactName(id, name))}
      />
      <p className="footnote">{strings.contactNameHint}</p>
      <ErrorMessage text={action.error} />
      <ChatSettings chat={chat} />
      {profile.isSubscriber !== undefined && (
        <ul className="rows">
          <li>
            <label className="row">
              <span className="icon-tile">
                <Icon name="eye" />
              </span>
              <span>
                <b>{strings.showOnline}</b>
                <small>{strings.showOnlineHint(shortName(id, profile))}</small>
              </span>
              <input
                className="switch"
                type="checkbox"
                // biome-ignore lint/a11y/useAriaPropsForRole: a checkbox exposes its checked state
                role="switch"
                checked={profile.isSubscriber}
                disabled={action.isBusy || !(profile.isSubscriber || profile.isPendingIn)}
                onChange={togglePresence}
              />
            </label>
          </li>
        </ul>
      )}
      <ul className="rows">
        {profile.isContact && (
          <Row
            icon="person"
            name={strings.removeContact}
            isDestructive
            onPress={() => action.run(() => roost.removeContact(id))}
          />
        )}
        <Row
          icon="block"
          name={isBlocked ? strings.unblock : strings.block}
          isDestructive={!isBlocked}
          onPress={toggleBlocked}
        />
        {canReport && (
          <Row
            icon="flag"
            name={strings.report}
            isDestructive
            onPress={() => navigate(reportPath(id))}
          />
        )}
      </ul>
    </Panel>
  )
}

function ChatSettings({ chat }: { chat: Chat }): ReactNode {
  const { options, dialog } = useChatOptions(chat)
  const isEncrypted = chat.encryption === 'on' || chat.encryption === 'newKey'
  const canVerify = isEncrypted && isDirectChat(chat.id)
  return (
    <>
      <ul className="rows">
        {chat.encryption !== 'unknown' && chat.id !== SYSTEM_CHAT && (
          <Row
            icon={isEncrypted ? 'lock' : 'unlock'}
            name={isEncrypted ? strings.encryptionOn : strings.encryptionOff}
            subtitle={canVerify ? strings.safetyNumberHint : undefined}
            href={canVerify ? verifyPath(chat.id) : undefined}
          />
        )}
        {options.map((option) => (
          <Row key={option.icon} {...option} />
        ))}
      </ul>
      {dialog}
    </>
  )
}
