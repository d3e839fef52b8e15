/** The reactions to a message, and the dialog that lists who has reacted. */

import { type ReactNode, use } from 'react'
import type { Message } from 'roost-sdk-js'
import { ConfirmDialog } from '../components/confirm_dialog'
import { UserRow } from '../components/row'
import { displayName } from '../display_names'
import { useProfiles, useRoost } from '../hooks'
import { language, strings } from '../i18n'
import { CanSendContext } from './composer_mode'

/** Number of people that a reaction's label names. The dialog lists all of them. */
const NAMES_MAX = 5

/** Returns the users who chose each emoji. This user is the first of theirs. */
function usersByEmoji({ reactions }: Message, me: string | undefined): [string, string[]][] {
  const users = new Map<string, string[]>()
  for (const [user, emoji] of Object.entries(reactions)) {
    const others = users.get(emoji) ?? []
    users.set(emoji, user === me ? [user, ...others] : [...others, user])
  }
  return [...users]
}

export function Reactions({
  message,
  onOpen,
}: {
  message: Message
  onOpen: () => void
}): ReactNode {
  const groups = usersByEmoji(message, useRoost().account?.user)
  if (groups.length === 0) return null
  return (
    <span className="reactions">
      {groups.map(([emoji, users]) => (
        <Reaction key={emoji} emoji={emoji} users={users} onPress={onOpen} />
      ))}
    </span>
  )
}

function Reaction(props: { emoji: string; users: string[]; onPress: () => void }): ReactNode {
  const { emoji, users, onPress } = props
  const me = useRoost().account?.user
  const namedUsers = users.slice(0, NAMES_MAX)
  const profiles = useProfiles(namedUsers)
  const names = namedUsers.map((id, index) =>
    id === me ? strings.you : displayName(id, profiles?.[index]),
  )
  if (users.length > NAMES_MAX) names.push(strings.others(users.length - NAMES_MAX))
  const label = strings.reactedWith(emoji, new Intl.ListFormat(language).format(names))
  return (
    <button
      type="button"
      className={users[0] === me ? 'own' : undefined}
      aria-label={label}
      aria-haspopup="dialog"
      title={label}
      onClick={onPress}
    >
      {emoji}
      {users.length > 1 && <b>{users.length}</b>}
    </button>
  )
}

export function ReactionsDialog({
  message,
  onClose,
}: {
  message: Message
  onClose: () => void
}): ReactNode {
  const roost = useRoost()
  const me = roost.account?.user ?? ''
  const canRemove = use(CanSendContext) && me in message.reactions
  const remove = { text: strings.removeReaction, onPress: () => roost.react(message, '') }
  return (
    <ConfirmDialog
      title={strings.reactions}
      actions={canRemove ? [remove] : []}
      cancelLabel={strings.close}
      onClose={onClose}
    >
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users must be able to scroll */}
      <ul className="rows" tabIndex={0} aria-label={strings.reactions}>
        {usersByEmoji(message, me).flatMap(([emoji, users]) =>
          users.map((user) => (
            <UserRow
              key={user}
              id={user}
              trailing={<span className="trailing reaction">{emoji}</span>}
            />
          )),
        )}
      </ul>
    </ConfirmDialog>
  )
}
