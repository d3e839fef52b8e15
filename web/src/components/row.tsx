import type { ReactNode } from 'react'
import { attempt } from '../attempt'
import { displayName } from '../display_names'
import { useProfile, useRoost } from '../hooks'
import { strings } from '../i18n'
import { Avatar } from './avatar'
import { Icon } from './icon'

/** A list row, optionally a link or button. */
export function Row(props: {
  icon?: string
  avatar?: ReactNode
  name: string
  subtitle?: string
  trailing?: ReactNode
  href?: string
  isDestructive?: boolean
  onPress?: () => unknown
}): ReactNode {
  const { icon, avatar, name, subtitle, trailing, href, isDestructive, onPress } = props
  const content = (
    <>
      {avatar ?? (
        <span className="icon-tile">
          <Icon name={icon ?? 'next'} />
        </span>
      )}
      <span>
        <b className="truncate" dir="auto">
          {name}
        </b>
        {subtitle && (
          <small>
            <bdi>{subtitle}</bdi>
          </small>
        )}
      </span>
      {trailing}
      {href && <Icon name="next" flipInRtl />}
    </>
  )
  const className = isDestructive ? 'row danger' : 'row'
  if (href) {
    return (
      <li>
        <a className={className} href={href}>
          {content}
        </a>
      </li>
    )
  }
  return (
    <li>
      {onPress ? (
        <button type="button" className={className} onClick={() => attempt(onPress)}>
          {content}
        </button>
      ) : (
        <div className={className}>{content}</div>
      )}
    </li>
  )
}

/** A row with a user's avatar and name. */
export function UserRow({
  id,
  ...row
}: {
  id: string
  subtitle?: string
  trailing?: ReactNode
  onPress?: () => unknown
}): ReactNode {
  const profile = useProfile(id)
  const isMe = useRoost().account?.user === id
  return (
    <Row
      avatar={<Avatar id={id} profile={profile} />}
      name={isMe ? strings.you : displayName(id, profile)}
      {...row}
    />
  )
}
