import type { ReactNode } from 'react'
import { goBack } from '../place'

/** An icon of the sprite in index.html. It has a label only where no text says the same. */
export function Icon({ name, label, flips }: { name: string; label?: string; flips?: boolean }): ReactNode {
  const labelled = label ? { role: 'img', 'aria-label': label } : { 'aria-hidden': true }
  return (
    <svg className={flips ? 'icon flip' : 'icon'} {...labelled}>
      <use href={`#${name}`} />
    </svg>
  )
}

/** A round button with an icon. */
export function Tool(props: {
  icon: string
  label: string
  flips?: boolean
  kind?: string
  type?: 'submit'
  isDisabled?: boolean
  /** The keyboard has another way to the same. */
  isForMouse?: boolean
  onPress?: () => void
}): ReactNode {
  const { icon, label, flips, kind = '', type = 'button', isDisabled, isForMouse, onPress } = props
  return (
    <button
      type={type}
      className={`tool ${kind}`}
      aria-label={label}
      title={label}
      tabIndex={isForMouse ? -1 : undefined}
      disabled={isDisabled}
      onClick={onPress}
    >
      <Icon name={icon} flips={flips} />
    </button>
  )
}

export function Back({ to, label, kind }: { to: string; label: string; kind?: string }): ReactNode {
  return <Tool icon="back" flips kind={kind} label={label} onPress={() => goBack(to)} />
}

export function Brand(): ReactNode {
  return (
    <>
      <svg aria-hidden="true" style={{ color: 'var(--dusk)', '--eye': 'var(--ground)' } as object}>
        <use href="#logo" />
      </svg>
      Roost
    </>
  )
}

export function Wren({ hasPerch }: { hasPerch?: boolean }): ReactNode {
  return (
    <svg aria-hidden="true">
      <use href={hasPerch ? '#logo' : '#wren'} />
    </svg>
  )
}
