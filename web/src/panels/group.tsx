/** Group panels: name, avatar, members, roles, invite links and per-member receipts. */

import { type ReactNode, useState } from 'react'
import {
  type Chat,
  Code,
  type GroupPatch,
  type GroupRole,
  isAppGroup,
  type Roost,
  ServerError,
} from 'roost-sdk-js'
import { attempt } from '../attempt'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Avatar } from '../components/avatar'
import { AvatarPicker } from '../components/avatar_picker'
import { ConfirmDialog, type DialogAction } from '../components/confirm_dialog'
import { NameForm } from '../components/form'
import { BirdLogo } from '../components/icon'
import { QrCode } from '../components/lazy_qr_code'
import { Panel } from '../components/panel'
import { Row, UserRow } from '../components/row'
import { StatusTick } from '../components/status_tick'
import { displayName } from '../display_names'
import { previewText } from '../excerpt'
import {
  affectsChat,
  roleOf,
  useDisplayName,
  useGroup,
  useMessage,
  useQuery,
  useRoost,
} from '../hooks'
import { formatDay, formatTime, strings } from '../i18n'
import { errorMessage } from '../i18n/error_messages'
import { chatPath, joinPath, navigate, replaceRoute } from '../routes'
import { UserPicker, useUnencryptedNames } from './new_chat'

const ROLE_LABELS: Partial<Record<GroupRole, string>> = {
  owner: strings.owner,
  admin: strings.administrator,
}

export function GroupInfo({
  chat: { id, profile, hasLeft, encryption },
  children,
}: {
  chat: Chat
  children: ReactNode
}): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const me = roost.account?.user ?? ''
  const [usersToAdd, setUsersToAdd] = useState<string[]>()
  const [isLeaving, setLeaving] = useState(false)
  const group = useGroup(id)
  // A former member learns of no further changes.
  const members = (!hasLeft && group?.members) || []
  // Not even its admins can change an app group.
  const myRole = (!isAppGroup(id) && roleOf(group, me)) || 'member'
  const isAdmin = myRole !== 'member'
  const updateGroup = (update: GroupPatch): void =>
    action.run(async () => {
      await roost.changeGroup(id, update)
      setUsersToAdd(undefined)
    })
  const name = displayName(id, profile)
  const plainNames = useUnencryptedNames((encryption !== 'off' && usersToAdd) || [])
  if (usersToAdd) {
    const addButton = (
      <button
        type="button"
        className="button primary wide"
        disabled={action.isBusy || usersToAdd.length === 0 || Boolean(plainNames)}
        onClick={() => updateGroup({ add: usersToAdd })}
      >
        {strings.addMembers}
      </button>
    )
    return (
      <Panel title={strings.addMembers} backTo={chatPath(id)} footer={addButton}>
        <ErrorMessage text={plainNames ? strings.cannotJoin(plainNames) : action.error} />
        <UserPicker
          selected={usersToAdd}
          exclude={members.map(({ user }) => user)}
          onChange={setUsersToAdd}
        />
      </Panel>
    )
  }
  const avatarElement = <Avatar id={id} profile={profile} />
  return (
    <Panel title={strings.groupInfo} backTo={chatPath(id)}>
      <div className="profile">
        {isAdmin ? (
          <AvatarPicker onSelect={(avatar) => updateGroup({ avatar })}>
            {avatarElement}
          </AvatarPicker>
        ) : (
          avatarElement
        )}
        {!isAdmin && <h2 dir="auto">{name}</h2>}
        {members.length > 0 && <p>{strings.memberCount(members.length)}</p>}
      </div>
      {isAdmin && (
        <NameForm
          label={strings.groupName}
          name={name}
          isBusy={action.isBusy}
          onSave={(name) => updateGroup({ name })}
        />
      )}
      <ErrorMessage text={action.error} />
      <ul className="rows">
        {members.map(({ user, role }) => (
          <MemberRow key={user} user={user} role={role} myRole={myRole} onChange={updateGroup} />
        ))}
        {isAdmin && <Row icon="plus" name={strings.addMembers} onPress={() => setUsersToAdd([])} />}
      </ul>
      {isAdmin && !IS_EMBEDDED && <InviteLink group={id} name={name} />}
      {children}
      <ul className="rows">
        {!hasLeft && (
          <Row
            icon="sign-out"
            name={strings.leaveGroup}
            isDestructive
            onPress={() => setLeaving(true)}
          />
        )}
      </ul>
      {isLeaving && (
        <ConfirmDialog
          title={strings.leaveQuestion(name)}
          text={myRole === 'owner' && members.length > 1 ? strings.leaveAsOwner : strings.leaveHint}
          actions={[
            {
              text: strings.leave,
              isDestructive: true,
              onPress: () => updateGroup({ remove: [me] }),
            },
          ]}
          onClose={() => setLeaving(false)}
        />
      )}
    </Panel>
  )
}

function MemberRow(props: {
  user: string
  role: GroupRole
  myRole: GroupRole
  onChange: (update: GroupPatch) => void
}): ReactNode {
  const { user, role, myRole, onChange } = props
  const [isMenuOpen, setMenuOpen] = useState(false)
  const name = useDisplayName(user)
  const isMe = useRoost().account?.user === user
  const actions: DialogAction[] = [
    { text: strings.sendMessage, onPress: () => navigate(chatPath(user)) },
  ]
  if (myRole === 'owner') {
    const [text, newRole]: [string, GroupRole] =
      role === 'member' ? [strings.makeAdmin, 'admin'] : [strings.makeMember, 'member']
    actions.push({ text, onPress: () => onChange({ roles: [{ user, role: newRole }] }) })
  }
  if (myRole !== 'member' && role !== 'owner') {
    actions.push({
      text: strings.removeFromGroup,
      isDestructive: true,
      onPress: () => onChange({ remove: [user] }),
    })
  }
  return (
    <>
      <UserRow
        id={user}
        trailing={<span className="trailing">{ROLE_LABELS[role]}</span>}
        onPress={isMe ? undefined : () => setMenuOpen(true)}
      />
      {isMenuOpen && (
        <li>
          <ConfirmDialog title={name} actions={actions} onClose={() => setMenuOpen(false)} />
        </li>
      )}
    </>
  )
}

function InviteLink({ group, name }: { group: string; name: string }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [link, setLink] = useState<string>()
  const [copiedLink, setCopiedLink] = useState<string>()
  const invite = (): void =>
    action.run(async () => {
      const code = await roost.createGroupInvite(group)
      setLink(`${location.origin}${location.pathname}${joinPath(group, code, name)}`)
    })
  return (
    <>
      <ul className="rows">
        <Row
          icon="link"
          name={link ? strings.newLink : strings.inviteByLink}
          subtitle={strings.newLinkHint}
          onPress={invite}
        />
      </ul>
      <ErrorMessage text={action.error} />
      {link && (
        <div className="card">
          <p className="lead">{strings.inviteHint(name)}</p>
          <QrCode text={link} label={strings.qrCode} />
          <p className="footnote" dir="ltr">
            {link}
          </p>
          <button
            type="button"
            className="button wide"
            onClick={() =>
              attempt(() => navigator.clipboard.writeText(link).then(() => setCopiedLink(link)))
            }
          >
            {copiedLink === link ? strings.copied : strings.copy}
          </button>
        </div>
      )}
    </>
  )
}

/** The panel that an invite link opens. */
export function JoinGroup({
  group,
  code,
  name,
}: {
  group: string
  code: string
  name: string
}): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction((error) =>
    error instanceof ServerError && [Code.NOT_FOUND, Code.FORBIDDEN].includes(error.code)
      ? strings.inviteExpired
      : errorMessage(error),
  )
  const join = (): void =>
    action.run(async () => {
      await roost.joinGroup(group, code)
      await roost.updateChat(group, { isArchived: false })
      replaceRoute(chatPath(group))
    })
  return (
    <Panel title={strings.invited}>
      <div className="empty-state">
        <Avatar id={group} profile={{ name }} />
        {name && <h2 dir="auto">{name}</h2>}
        <p>{strings.invitedHint}</p>
        <ErrorMessage text={action.error} />
        <button type="button" className="button primary" disabled={action.isBusy} onClick={join}>
          {strings.join}
        </button>
      </div>
    </Panel>
  )
}

/** Lists the members who have received and read one of this user's messages. */
export function GroupReceipts({ chat, localId }: { chat: string; localId: number }): ReactNode {
  const me = useRoost().account?.user
  const message = useMessage(chat, localId)
  const members = useGroup(chat)?.members
  const seq = message?.messageRef?.seq
  const fetchReceipts = async (roost: Roost) =>
    seq === undefined ? undefined : roost.getGroupReceipts({ chat, localId })
  const receipts = useQuery(`${chat} ${seq}`, fetchReceipts, affectsChat(chat))
  const { readBy = [], deliveredTo = [], recipients = 0 } = receipts ?? {}
  const notDeliveredTo = message?.notDeliveredTo ?? []
  // Exclude members who joined after the message was sent, because they never receive it. Members
  // are listed in join order.
  const otherMembers = members
    ?.map(({ user }) => user)
    .filter(
      (user) =>
        user !== me && ![readBy, deliveredTo, notDeliveredTo].some((list) => list.includes(user)),
    )
  const pendingMembers =
    otherMembers?.slice(0, Math.max(0, recipients - new Set([...deliveredTo, ...readBy]).size)) ??
    []
  return (
    <Panel title={strings.messageInfo} backTo={chatPath(chat)}>
      {message && (
        <p className="message-excerpt">
          <span dir="auto">{previewText(message.content)}</span>
          <small>
            {strings.dayAt(formatDay(message.timestampMs), formatTime(message.timestampMs))}
          </small>
        </p>
      )}
      {!receipts && <p className="footnote">{strings.messageInfoHint}</p>}
      <ReceiptSection title={strings.read} status="read" users={readBy} />
      <ReceiptSection
        title={strings.delivered}
        status="delivered"
        users={deliveredTo.filter((user) => !readBy.includes(user))}
      />
      <ReceiptSection title={strings.pendingDelivery} status="accepted" users={pendingMembers} />
      {pendingMembers.length > 0 && (
        <p className="pending-hint">
          <BirdLogo withBranch />
          {strings.pendingDeliveryHint}
        </p>
      )}
      <ReceiptSection title={strings.notDeliveredToMembers} users={notDeliveredTo} />
    </Panel>
  )
}

function ReceiptSection({
  title,
  status,
  users,
}: {
  title: string
  status?: 'read' | 'delivered' | 'accepted'
  users: string[]
}): ReactNode {
  if (users.length === 0) return null
  return (
    <section aria-label={title}>
      <h2 className="section-title with-count">
        <span aria-hidden="true">{status && <StatusTick status={{ type: status }} />}</span>
        {title}
        <span className="numeric">{users.length}</span>
      </h2>
      <ul className="rows">
        {users.map((user) => (
          <UserRow key={user} id={user} />
        ))}
      </ul>
    </section>
  )
}
