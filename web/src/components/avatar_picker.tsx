import { type ReactNode, useRef } from 'react'
import { makeAvatar } from 'roost-sdk-js'
import { strings } from '../i18n'
import { Icon } from './icon'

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
