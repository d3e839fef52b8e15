/** Panels for starting a chat by name or number and for creating a group. */

import { type FormEvent, type ReactNode, useEffect, useState } from 'react'
import { type ChatView, Code } from 'roost-client'
import { InviteButton } from '../chat_list/chat_list'
import { Avatar } from '../components/avatar'
import { ErrorMessage, Field, Panel, Row, UserRow, useAsyncAction } from '../components/panel'
import {
  displayName,
  formatPhoneNumber,
  isDirectChat,
  isTrusted,
  matchesQuery,
} from '../display_names'
import { elementStrings } from '../element/strings'
import { useChats, useRoost } from '../hooks'
import { strings } from '../i18n'
import { chatPath, panelPath, replaceRoute } from '../routes'

/** Minimum number of digits before a phone number is looked up. */
const LOOKUP_DIGITS_MIN = 7
const LOOKUP_DEBOUNCE_MS = 400

/**
 * Whether the other user in a direct chat appears to exist. A link can open a chat with any id; if
 * the user does not exist, the server rejects the first message.
 */
function isExistingUser({ id, lastMessage }: ChatView): boolean {
  const status = lastMessage?.status
  return (
    isDirectChat(id) &&
    !(status?.type === 'rejected' && [Code.NOT_FOUND, Code.INVALID].includes(status.code))
  )
}

export function NewChat(): ReactNode {
  const roost = useRoost()
  const [query, setQuery] = useState('')
  const [lookup, setLookup] = useState<{ phone: string; user?: string }>()
  const action = useAsyncAction()
  const chats = useChats() ?? []
  const matchingChats = chats.filter(
    (chat) => isExistingUser(chat) && matchesQuery(chat, query.trim()),
  )
  const phone = query.trim()
  const isPhoneNumber =
    !IS_EMBEDDED &&
    /^[\s\d+()/.-]+$/.test(query) &&
    phone.replace(/\D/g, '').length >= LOOKUP_DIGITS_MIN
  // biome-ignore lint/correctness/useExhaustiveDependencies: `action` changes on every render
  useEffect(() => {
    if (!isPhoneNumber) return action.clear()
    const timer = setTimeout(() => {
      action.run(async () => {
        const [contact] = await roost.findContacts([phone])
        setLookup({ phone, user: contact?.user })
      })
    }, LOOKUP_DEBOUNCE_MS)
    return () => clearTimeout(timer)
  }, [roost, isPhoneNumber, phone])
  const user = lookup?.phone === phone ? lookup.user : undefined
  const users =
    user && !matchingChats.some((chat) => chat.id === user)
      ? [user, ...matchingChats.map(({ id }) => id)]
      : matchingChats.map(({ id }) => id)
  const onKeyDown = ({ key }: { key: string }): void => {
    if (key === 'Enter' && users.length === 1 && users[0]) replaceRoute(chatPath(users[0]))
  }
  return (
    <Panel title={strings.newChat}>
      <Field
        label={IS_EMBEDDED ? elementStrings.name : strings.nameOrNumber}
        value={query}
        onChange={setQuery}
        input={{ autoFocus: true, autoComplete: 'off', onKeyDown }}
      />
      <ErrorMessage text={action.error} />
      {phone && !isPhoneNumber && users.length === 0 && <p className="hint">{strings.noResults}</p>}
      {!phone && (
        <ul className="rows">
          <Row icon="people" name={strings.newGroup} href={panelPath('group')} />
        </ul>
      )}
      {users.length > 0 && (
        <section>
          <h2 className="section-title">{IS_EMBEDDED ? strings.people : strings.onRoost}</h2>
          <ul className="rows">
            {users.map((id) => (
              <UserRow
                key={id}
                id={id}
                subtitle={
                  matchingChats.some(
                    (chat) => chat.id === id && chat.profile?.name && isTrusted(id, chat.profile),
                  )
                    ? formatPhoneNumber(id)
                    : undefined
                }
                onPress={() => replaceRoute(chatPath(id))}
              />
            ))}
          </ul>
        </section>
      )}
      {lookup?.phone === phone && !user && matchingChats.length === 0 && (
        <div className="empty-state">
          <Avatar id={phone} />
          <h2>{strings.notRegistered}</h2>
          <p>{strings.notRegisteredHint(phone)}</p>
          <InviteButton />
        </div>
      )}
    </Panel>
  )
}

/** Selects users for a new or existing group. */
export function UserPicker(props: {
  selected: string[]
  exclude?: string[]
  onChange: (selected: string[]) => void
}): ReactNode {
  const { selected, exclude = [], onChange } = props
  const chats = useChats() ?? []
  const me = useRoost().account?.user
  const users = chats.filter(
    (chat) => isExistingUser(chat) && chat.id !== me && !exclude.includes(chat.id),
  )
  return <ChatPicker chats={users} selected={selected} onChange={onChange} />
}

/** A list of chats with checkboxes. */
export function ChatPicker(props: {
  chats: ChatView[]
  selected: string[]
  onChange: (selected: string[]) => void
}): ReactNode {
  const { chats, selected, onChange } = props
  const toggle = (id: string): void =>
    onChange(selected.includes(id) ? selected.filter((other) => other !== id) : [...selected, id])
  return (
    <ul className="rows">
      {chats.map(({ id, profile }) => (
        <li key={id}>
          <label className="row">
            <Avatar id={id} profile={profile} />
            <span>
              <b className="truncate" dir="auto">
                {displayName(id, profile)}
              </b>
            </span>
            <input
              className="check"
              type="checkbox"
              checked={selected.includes(id)}
              onChange={() => toggle(id)}
            />
          </label>
        </li>
      ))}
    </ul>
  )
}

export function NewGroup(): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [name, setName] = useState('')
  const [members, setMembers] = useState<string[]>([])
  const [group] = useState(() => `group.${crypto.randomUUID()}`)
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    action.run(async () => {
      await roost.accounts.createGroup({ group, name: name.trim(), members })
      await roost.updateChat(group, {})
      replaceRoute(chatPath(group))
    })
  }
  const createButton = (
    <button
      type="submit"
      form="group"
      className="button primary wide"
      disabled={action.isBusy || !name.trim()}
    >
      {strings.createGroup(members.length + 1)}
    </button>
  )
  return (
    <Panel title={strings.newGroup} backTo={panelPath('new')} footer={createButton}>
      <form id="group" onSubmit={submit}>
        <Field
          label={strings.groupName}
          value={name}
          onChange={setName}
          input={{ autoFocus: true, maxLength: 60 }}
        />
      </form>
      <ErrorMessage text={action.error} />
      <UserPicker selected={members} onChange={setMembers} />
    </Panel>
  )
}
