import { type ReactNode, useRef } from 'react'
import { type Avatar, makeAvatar } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { strings } from '../i18n'
import { UserError } from '../i18n/error_messages'
import { Icon } from './icon'

/** Wraps an avatar with a button for choosing a new image. */
export function AvatarPicker({
  children,
  onSelect,
}: {
  children: ReactNode
  onSelect: (avatar: Avatar) => void
}): ReactNode {
  const input = useRef<HTMLInputElement>(null)
  const handleChange = async (): Promise<void> => {
    const file = input.current?.files?.[0]
    if (!file) return
    const bytes = await makeAvatar(file)
    if (!bytes) throw new UserError(strings.unreadableImage)
    onSelect({ bytes, mimeType: 'image/jpeg' })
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
      <input
        ref={input}
        type="file"
        accept="image/*"
        hidden
        onChange={() => attempt(handleChange)}
      />
    </span>
  )
}
