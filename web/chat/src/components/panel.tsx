/** Building blocks for panels such as New chat and Settings, which replace the chat list. */

import { type FormEvent, type ReactNode, Suspense, useEffect, useId, useRef, useState } from 'react'
import { makeAvatar } from 'roost-client'
import { displayName } from '../display_names'
import { useChat, useRoost } from '../hooks'
import { strings } from '../i18n'
import { errorMessage } from '../i18n/error_messages'
import { Avatar } from './avatar'
import { BackButton, Icon } from './icon'
import { onDemand } from './on_demand'

export function Panel(props: {
  title: string
  backTo?: string
  footer?: ReactNode
  children: ReactNode
}): ReactNode {
  const { title, backTo = '#', footer, children } = props
  return (
    <div className="panel">
      <header className="top-bar">
        <BackButton to={backTo} label={strings.back} />
        <h1 className="truncate">{title}</h1>
      </header>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users must be able to scroll */}
      <section className="panel-body" tabIndex={0} aria-label={title}>
        {children}
      </section>
      {footer && <footer>{footer}</footer>}
    </div>
  )
}

/** A list row, optionally a link or button. */
export function Row(props: {
  icon?: string
  avatar?: ReactNode
  name: string
  subtitle?: string
  trailing?: ReactNode
  href?: string
  isDestructive?: boolean
  onPress?: () => void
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
        <button type="button" className={className} onClick={onPress}>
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
  onPress?: () => void
}): ReactNode {
  const profile = useChat(id)?.profile
  const isMe = useRoost().account?.user === id
  return (
    <Row
      avatar={<Avatar id={id} profile={profile} />}
      name={isMe ? strings.you : displayName(id, profile)}
      {...row}
    />
  )
}

/** A form for editing a name. */
export function NameForm(props: {
  label: string
  name: string
  isBusy: boolean
  /** Whether the name may be empty. */
  isOptional?: boolean
  onSave: (name: string) => void
}): ReactNode {
  const { label, name, isBusy, isOptional, onSave } = props
  const [editedName, setEditedName] = useState<string>()
  const trimmedName = (editedName ?? name).trim()
  const save = (event: FormEvent): void => {
    event.preventDefault()
    onSave(trimmedName)
  }
  return (
    <form className="name-form" onSubmit={save}>
      <Field
        label={label}
        value={editedName ?? name}
        onChange={setEditedName}
        input={{ maxLength: 60, dir: 'auto' }}
      />
      <button
        type="submit"
        className="button"
        disabled={isBusy || !(trimmedName || isOptional) || trimmedName === name}
      >
        {strings.save}
      </button>
    </form>
  )
}

/** A labeled input. */
export function Field(props: {
  label: string
  value: string
  onChange: (value: string) => void
  variant?: string
  input?: React.InputHTMLAttributes<HTMLInputElement>
}): ReactNode {
  const { label, value, onChange, variant = '', input } = props
  const id = useId()
  return (
    <div className={`form-field ${variant}`}>
      <label htmlFor={id}>{label}</label>
      <span>
        <input
          id={id}
          value={value}
          onChange={(event) => onChange(event.target.value)}
          {...input}
        />
      </span>
    </div>
  )
}

export interface DialogAction {
  text: string
  isDestructive?: boolean
  onPress: () => void
}

/** A modal dialog that closes after any action. The cancel button comes last. */
export function ConfirmDialog(props: {
  title: string
  text?: string
  actions: DialogAction[]
  cancelLabel?: string
  onClose: () => void
}): ReactNode {
  const { title, text, actions, cancelLabel = strings.cancel, onClose } = props
  const dialog = useRef<HTMLDialogElement>(null)
  const cancelButton = useRef<HTMLButtonElement>(null)
  useEffect(() => {
    dialog.current?.showModal()
    cancelButton.current?.focus()
  }, [])
  const close = (): void => dialog.current?.close()
  return (
    <dialog ref={dialog} className="modal" aria-label={title} onClose={onClose}>
      <h2>{title}</h2>
      {text && <p>{text}</p>}
      {actions.map(({ text, isDestructive, onPress }) => (
        <button
          key={text}
          type="button"
          className={`button wide ${isDestructive ? 'danger' : ''}`}
          onClick={() => {
            close()
            onPress()
          }}
        >
          {text}
        </button>
      ))}
      <button ref={cancelButton} type="button" className="button wide" onClick={close}>
        {cancelLabel}
      </button>
    </dialog>
  )
}

/** Runs an async action and tracks its busy and error state. */
export function useAsyncAction(describeError = errorMessage): {
  isBusy: boolean
  error: string
  run: (action: () => Promise<void>) => void
  clear: () => void
} {
  const [isBusy, setBusy] = useState(false)
  const [error, setError] = useState('')
  const run = (action: () => Promise<void>): void => {
    setBusy(true)
    setError('')
    action()
      .catch((error: unknown) => setError(describeError(error)))
      .finally(() => setBusy(false))
  }
  return { isBusy, error, run, clear: () => setError('') }
}

/** Wraps an avatar with a button for choosing a new image. */
export function AvatarPicker({
  children,
  onSelect,
}: {
  children: ReactNode
  onSelect: (avatar: Uint8Array<ArrayBuffer>) => void
}): ReactNode {
  const input = useRef<HTMLInputElement>(null)
  const handleChange = async (): Promise<void> => {
    const file = input.current?.files?.[0]
    const avatar = file && (await makeAvatar(file))
    if (avatar) onSelect(avatar)
  }
  return (
    <span className="avatar-picker">
      {children}
      <Icon name="camera" />
      <button
        type="button"
        aria-label={strings.changePhoto}
        title={strings.changePhoto}
        onClick={() => input.current?.click()}
      />
      <input ref={input} type="file" accept="image/*" hidden onChange={() => void handleChange()} />
    </span>
  )
}

const LazyQrCode = onDemand(async () => (await import('./qr_code')).default)

/** A lazily loaded QR code. A placeholder reserves its space. */
export function QrCode({ text, label }: { text: string; label: string }): ReactNode {
  const placeholder = <svg className="qr-code" aria-hidden="true" />
  return (
    <Suspense fallback={placeholder}>
      {text ? <LazyQrCode text={text} label={label} /> : placeholder}
    </Suspense>
  )
}

export function ErrorMessage({ text }: { text: string }): ReactNode {
  return (
    <p className="error standalone" role="alert">
      {text && (
        <span>
          <Icon name="alert" />
          {text}
        </span>
      )}
    </p>
  )
}
