/** Panels for starting a chat by name or number, adding a contact and creating a group. */

import { type FormEvent, type ReactNode, useEffect, useState } from 'react'
import { type Chat, Code, type Profile } from 'roost-sdk-js'
import { InviteButton } from '../chat_list/chat_list'
import { useAllChats } from '../chat_list/chat_pages'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Avatar } from '../components/avatar'
import { Field } from '../components/form'
import { Panel } from '../components/panel'
import { Row, UserRow } from '../components/row'
import {
  displayName,
  formatPhoneNumber,
  isDirectChat,
  isTrusted,
  matchesQuery,
} from '../display_names'
import { elementStrings } from '../element/strings'
import { useContacts, useProfile, useQuery, useRoost } from '../hooks'
import { language, strings } from '../i18n'
import { chatPath, panelPath, replaceRoute } from '../routes'

/** Minimum number of digits before a phone number is looked up. */
const LOOKUP_DIGITS_MIN = 7
const LOOKUP_DEBOUNCE_MS = 400

/**
 * Whether the other user in a direct chat appears to exist. A link can open a chat with any id; if
 * the user does not exist, the server rejects the first message.
 */
function isExistingUser({ id, lastMessage }: Chat): boolean {
  const status = lastMessage?.status
  return (
    isDirectChat(id) &&
    !(status?.type === 'rejected' && [Code.NOT_FOUND, Code.INVALID].includes(status.code))
  )
}

/** Returns the contacts and the users with a chat, sorted by name. */
function usePeople(): Profile[] {
  const people = new Map(useContacts().map((profile) => [profile.id, profile]))
  const chats = useAllChats()
  for (const chat of chats) {
    if (!isExistingUser(chat)) people.delete(chat.id)
    else if (chat.lastMessage || chat.draft) people.set(chat.id, chat.profile)
  }
  return [...people.values()].sort(byName)
}

export const byName = (a: Profile, b: Profile): number =>
  displayName(a.id, a).localeCompare(displayName(b.id, b))

/** Looks up `phone` once the user has stopped typing, if it is a phone number. */
function usePhoneLookup(phone: string): {
  isPhoneNumber: boolean
  user?: string
  isUnregistered: boolean
  error: string
} {
  const roost = useRoost()
  const [lookup, setLookup] = useState<{ phone: string; user?: string }>()
  const action = useAsyncAction()
  const isPhoneNumber =
    !IS_EMBEDDED &&
    /^[\s\d+()/.-]+$/.test(phone) &&
    phone.replace(/\D/g, '').length >= LOOKUP_DIGITS_MIN
  // biome-ignore lint/correctness/useExhaustiveDependencies: `action` changes on every render
  useEffect(() => {
    if (!isPhoneNumber) return action.clear()
    const timer = setTimeout(() => {
      action.run(async () => {
        setLookup({ phone, user: (await roost.findContacts([phone])).get(phone) })
      })
    }, LOOKUP_DEBOUNCE_MS)
    return () => clearTimeout(timer)
  }, [roost, isPhoneNumber, phone])
  const user = lookup?.phone === phone ? lookup.user : undefined
  return {
    isPhoneNumber,
    user,
    isUnregistered: lookup?.phone === phone && !user,
    error: action.error,
  }
}

export function NewChat(): ReactNode {
  const [query, setQuery] = useState('')
  const phone = query.trim()
  const { isPhoneNumber, user, isUnregistered, error } = usePhoneLookup(phone)
  const matchingChats = usePeople().filter((person) => matchesQuery(person, phone))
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
      <ErrorMessage text={error} />
      {phone && !isPhoneNumber && users.length === 0 && <p className="hint">{strings.noResults}</p>}
      {!phone && (
        <ul className="rows">
          <Row icon="people" name={strings.newGroup} href={panelPath('group')} />
          {!IS_EMBEDDED && (
            <Row icon="person" name={strings.newContact} href={panelPath('contact')} />
          )}
        </ul>
      )}
      {users.length > 0 && (
        <section>
          <h2 className="section-title">
            {IS_EMBEDDED ? strings.people : phone ? strings.onRoost : strings.contacts}
          </h2>
          <ul className="rows">
            {users.map((id) => (
              <UserRow
                key={id}
                id={id}
                subtitle={
                  matchingChats.some(
                    (profile) =>
                      profile.id === id &&
                      (profile.contactName || profile.name) &&
                      isTrusted(id, profile),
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
      {isUnregistered && matchingChats.length === 0 && (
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

/**
 * Returns the names of those of the users whose accounts are not encrypted, as a list that is empty
 * if there are none. It is undefined while their keys are being looked up.
 */
export function useUnencryptedNames(users: string[]): string | undefined {
  return useQuery(users.join(), async (roost) => {
    const names: string[] = []
    for (const id of users)
      if (['off', 'downgraded'].includes(await roost.getEncryption(id)))
        names.push(displayName(id, await roost.getCachedProfile(id)))
    return new Intl.ListFormat(language).format(names)
  })
}

/** Selects users for a new or existing group. */
export function UserPicker(props: {
  selected: string[]
  exclude?: string[]
  onChange: (selected: string[]) => void
}): ReactNode {
  const { selected, exclude = [], onChange } = props
  const [query, setQuery] = useState('')
  const { isPhoneNumber, user, isUnregistered, error } = usePhoneLookup(query.trim())
  const me = useRoost().account?.user
  const people = usePeople()
  const isStranger = (id: string): boolean => !people.some((person) => person.id === id)
  const candidates = [
    ...[...new Set(user ? [user, ...selected] : selected)].filter(isStranger),
    ...people
      .filter((person) => person.id === user || matchesQuery(person, query.trim()))
      .map(({ id }) => id),
  ].filter((id) => id !== me && !exclude.includes(id))
  const isSettled = query.trim() !== '' && (!isPhoneNumber || user !== undefined)
  const select = (users: string[]): void => {
    setQuery('')
    onChange(users)
  }
  return (
    <>
      <Field
        label={IS_EMBEDDED ? elementStrings.name : strings.nameOrNumber}
        value={query}
        onChange={setQuery}
        input={{ autoComplete: 'off' }}
      />
      <ErrorMessage text={error} />
      {isUnregistered && <p className="hint">{strings.notRegistered}</p>}
      {isSettled && candidates.length === 0 && <p className="hint">{strings.noResults}</p>}
      <ChatPicker chats={candidates} selected={selected} onChange={select} />
    </>
  )
}

export function NewContact(): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [name, setName] = useState('')
  const [phone, setPhone] = useState('')
  const [unregisteredPhone, setUnregisteredPhone] = useState<string>()
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    action.run(async () => {
      const [user] = (await roost.findContacts([phone.trim()])).values()
      if (!user) return setUnregisteredPhone(phone)
      await roost.setContactName(user, name.trim())
      replaceRoute(chatPath(user))
    })
  }
  return (
    <Panel title={strings.newContact} backTo={panelPath('new')}>
      <form className="fields" onSubmit={submit}>
        <Field
          label={strings.contactName}
          value={name}
          onChange={setName}
          input={{ autoFocus: true, autoComplete: 'off', maxLength: 60, dir: 'auto' }}
        />
        <p className="footnote">{strings.contactNameHint}</p>
        <Field
          label={strings.phoneNumber}
          value={phone}
          onChange={setPhone}
          input={{ type: 'tel', dir: 'ltr', autoComplete: 'off' }}
        />
        <ErrorMessage text={unregisteredPhone === phone ? strings.notRegistered : action.error} />
        <button
          type="submit"
          className="button primary wide"
          disabled={action.isBusy || !name.trim() || !phone.trim()}
        >
          {strings.save}
        </button>
      </form>
    </Panel>
  )
}

/** A list of chats with checkboxes. */
export function ChatPicker(props: {
  chats: string[]
  selected: string[]
  onChange: (selected: string[]) => void
}): ReactNode {
  const { chats, selected, onChange } = props
  const toggle = (id: string): void =>
    onChange(selected.includes(id) ? selected.filter((other) => other !== id) : [...selected, id])
  return (
    <ul className="rows">
      {chats.map((id) => (
        <ChatChoice
          key={id}
          id={id}
          isChecked={selected.includes(id)}
          onChange={() => toggle(id)}
        />
      ))}
    </ul>
  )
}

function ChatChoice(props: { id: string; isChecked: boolean; onChange: () => void }): ReactNode {
  const { id, isChecked, onChange } = props
  const profile = useProfile(id)
  return (
    <li>
      <label className="row">
        <Avatar id={id} profile={profile} />
        <span>
          <b className="truncate" dir="auto">
            {displayName(id, profile)}
          </b>
        </span>
        <input className="check" type="checkbox" checked={isChecked} onChange={onChange} />
      </label>
    </li>
  )
}

export function NewGroup(): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [name, setName] = useState('')
  const [members, setMembers] = useState<string[]>([])
  const canEncrypt = roost.account?.isEncrypted
  const plainNames = useUnencryptedNames(canEncrypt ? members : [])
  // A failed lookup must not make the group unencrypted.
  const isEncrypted = canEncrypt && !plainNames
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    action.run(async () => {
      const group = await roost.createGroup(name.trim(), members, isEncrypted)
      replaceRoute(chatPath(group.id))
    })
  }
  const createButton = (
    <button
      type="submit"
      form="group"
      className="button primary wide"
      disabled={action.isBusy || !name.trim() || plainNames === undefined}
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
      <p className="footnote" role="status">
        {isEncrypted
          ? strings.encryptedGroup
          : plainNames
            ? strings.plainGroup(plainNames)
            : strings.notEncrypted}
      </p>
      <ErrorMessage text={action.error} />
      <UserPicker selected={members} onChange={setMembers} />
    </Panel>
  )
}
