/**
 * Mentions in the composer. The user writes `@` and a name. The message contains `@` and the user
 * id, so that each reader sees their own name for that member.
 */

import { type KeyboardEvent, type ReactNode, useState } from 'react'
import { isServiceAccount, type Profile } from 'roost-sdk-js'
import { Avatar } from '../components/avatar'
import { displayName } from '../display_names'
import { useGroup, useProfiles, useRoost } from '../hooks'
import { strings } from '../i18n'

const SUGGESTIONS_MAX = 5

interface Member {
  id: string
  profile: Profile
  /**
   * The text after `@` in the composer: the member's public name if it is unique, or else their id.
   * It is sent as is if the user changes it, so it must never be the private contact name.
   */
  label: string
}

export interface Mentions {
  suggestions: ReactNode
  /** Returns true if the key was used to choose a suggestion. */
  handleKey: (event: KeyboardEvent) => boolean
  /** Replaces the names in mentions with user ids. */
  encode: (text: string) => string
}

/** `insert` replaces the given number of characters before the caret. */
export function useMentions(
  chat: string,
  text: string,
  caret: number,
  insert: (text: string, replacedLength: number) => void,
): Mentions {
  const members = useMentionable(text.includes('@') ? chat : '')
  const [choice, setChoice] = useState({ text, index: 0 })
  const index = choice.text === text ? choice.index : 0
  const query = /(?:^|\s)@(\S{0,60})$/.exec(text.slice(0, caret))?.[1]
  const matches =
    query === undefined || index < 0
      ? []
      : members.filter((member) => isSuggested(member, query)).slice(0, SUGGESTIONS_MAX)
  const choose = ({ label }: Member): void => insert(`${label} `, query?.length ?? 0)
  const handleKey = (event: KeyboardEvent): boolean => {
    const step = { ArrowUp: matches.length - 1, ArrowDown: 1 }[event.key]
    if (!matches[index] || event.nativeEvent.isComposing) return false
    if (event.key === 'Enter' || event.key === 'Tab') choose(matches[index])
    else if (event.key === 'Escape') setChoice({ text, index: -1 })
    else if (step !== undefined) setChoice({ text, index: (index + step) % matches.length })
    else return false
    event.preventDefault()
    return true
  }
  const suggestions = matches.length > 0 && (
    <ul className="menu mentions" aria-label={strings.mention}>
      {matches.map((member) => (
        <li key={member.id}>
          <button
            type="button"
            className="row"
            aria-current={member === matches[index]}
            onClick={() => choose(member)}
          >
            <Avatar id={member.id} profile={member.profile} small />
            <span className="truncate" dir="auto">
              {displayName(member.id, member.profile)}
            </span>
          </button>
        </li>
      ))}
    </ul>
  )
  return { suggestions, handleKey, encode: (text) => encodeMentions(text, members) }
}

/** Enter chooses a suggestion, so text such as "@5" must not match a part of a name or number. */
function isSuggested({ id, profile, label }: Member, query: string): boolean {
  const words = /^\p{N}/u.test(query) ? [] : [label, ...displayName(id, profile).split(' ')]
  return words.some((word) => word.toLowerCase().startsWith(query.toLowerCase()))
}

function useMentionable(group: string): Member[] {
  const me = useRoost().account?.user
  const ids = useGroup(group)?.members.map(({ user }) => user) ?? []
  const profiles = useProfiles(ids.filter((id) => id !== me && !isServiceAccount(id))) ?? []
  return profiles.map((profile) => {
    const { id, name, isNameAmbiguous } = profile
    // A name that starts like a user id could redirect another member's mentions, and one that
    // starts with a digit could capture a time.
    const isUnique =
      name !== '' &&
      !isNameAmbiguous &&
      !profiles.some((other) => other.id !== id && other.name === name) &&
      !/^(\+|\p{N}|user\b)/u.test(name)
    return { id, profile, label: isUnique ? name : id }
  })
}

function encodeMentions(text: string, members: Member[]): string {
  const longestFirst = members.toSorted((a, b) => b.label.length - a.label.length)
  const parts = text.split(/(?<=^|\s)(?=@)/).map((part) => {
    const rest = ({ label }: Member): string => part.slice(label.length + 1)
    const member = longestFirst.find(
      (member) => part.startsWith(`@${member.label}`) && !/^[\p{L}\p{N}]/u.test(rest(member)),
    )
    return member ? `@${member.id}${rest(member)}` : part
  })
  return parts.join('')
}
