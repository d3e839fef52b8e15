import type { ReactNode } from 'react'
import { attempt } from '../attempt'
import { navigateBack } from '../routes'

/**
 * An icon from the sprite in index.html. Set `label` only if no adjacent text conveys the same
 * meaning.
 */
export function Icon({
  name,
  label,
  flipInRtl,
}: {
  name: string
  label?: string
  flipInRtl?: boolean
}): ReactNode {
  const ariaProps = label ? { role: 'img', 'aria-label': label } : { 'aria-hidden': true }
  return (
    // biome-ignore lint/a11y/noSvgWithoutTitle: ariaProps sets aria-label or aria-hidden
    <svg className={flipInRtl ? 'icon flip' : 'icon'} {...ariaProps}>
      <use href={`#${name}`} />
    </svg>
  )
}

/** A round button with an icon. */
export function IconButton(props: {
  icon: string
  label: string
  flipInRtl?: boolean
  variant?: string
  type?: 'submit'
  isDisabled?: boolean
  /** Removes the button from the tab order, because the action has a keyboard equivalent. */
  isPointerOnly?: boolean
  onPress?: () => unknown
}): ReactNode {
  const {
    icon,
    label,
    flipInRtl,
    variant = '',
    type = 'button',
    isDisabled,
    isPointerOnly,
    onPress,
  } = props
  return (
    <button
      type={type}
      className={`icon-button ${variant}`}
      aria-label={label}
      title={label}
      tabIndex={isPointerOnly ? -1 : undefined}
      disabled={isDisabled}
      onClick={() => attempt(onPress)}
    >
      <Icon name={icon} flipInRtl={flipInRtl} />
    </button>
  )
}

export function BackButton({
  to,
  label,
  variant,
}: {
  to: string
  label: string
  variant?: string
}): ReactNode {
  return (
    <IconButton
      icon="back"
      flipInRtl
      variant={variant}
      label={label}
      onPress={() => navigateBack(to)}
    />
  )
}

export function Brand(): ReactNode {
  return (
    <>
      <svg
        aria-hidden="true"
        style={{ color: 'var(--accent)', '--eye': 'var(--background)' } as object}
      >
        <use href="#logo" />
      </svg>
      Roost
    </>
  )
}

export function BirdLogo({ withBranch }: { withBranch?: boolean }): ReactNode {
  return (
    <svg aria-hidden="true">
      <use href={withBranch ? '#logo' : '#bird'} />
    </svg>
  )
}
