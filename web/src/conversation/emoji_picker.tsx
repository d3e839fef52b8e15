/** Emoji pickers for the composer and for reactions. */

import { type KeyboardEvent, type ReactNode, Suspense, useEffect, useRef, useState } from 'react'
import { isEmoji } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { IconButton } from '../components/icon'
import { onDemand } from '../components/on_demand'
import { strings } from '../i18n'

const EmojiGrid = onDemand(async () => (await import('./emoji_grid')).EmojiGrid)

/** The composer's picker, for desktops. On-screen keyboards have their own. */
export function EmojiButton({ onSelect }: { onSelect: (emoji: string) => void }): ReactNode {
  const [isOpen, setOpen] = useState(false)
  const container = useRef<HTMLSpanElement>(null)
  useEffect(() => {
    if (!isOpen) return
    const close = (event: Event): void => {
      if (!event.composedPath().some((target) => target === container.current)) setOpen(false)
    }
    addEventListener('pointerdown', close)
    return () => removeEventListener('pointerdown', close)
  }, [isOpen])
  const handleKeyDown = (event: KeyboardEvent): void => {
    if (event.key === 'Escape') setOpen(false)
  }
  return (
    // biome-ignore lint/a11y/noStaticElementInteractions: handles keys that bubble up from buttons
    <span ref={container} className="emoji" onKeyDown={handleKeyDown}>
      <IconButton icon="smile" label={strings.emoji} onPress={() => setOpen(!isOpen)} />
      {isOpen && (
        // biome-ignore lint/a11y/useSemanticElements: a fieldset is meant for form fields
        <div role="group" aria-label={strings.emoji}>
          <Suspense>
            <EmojiGrid onSelect={onSelect} />
          </Suspense>
        </div>
      )}
    </span>
  )
}

/** Picks a reaction. The input accepts emoji that the grid lacks, such as those with skin tones. */
export function EmojiDialog(props: {
  onSelect: (emoji: string) => unknown
  onClose: () => void
}): ReactNode {
  const dialog = useRef<HTMLDialogElement>(null)
  useEffect(() => dialog.current?.showModal(), [])
  const close = (): void => dialog.current?.close()
  const select = (emoji: string): void => {
    if (!emoji || !isEmoji(emoji)) return
    close()
    attempt(() => props.onSelect(emoji))
  }
  return (
    <dialog
      ref={dialog}
      className="modal emoji-dialog"
      aria-label={strings.react}
      onClose={props.onClose}
    >
      <header>
        <IconButton icon="close" label={strings.close} onPress={close} />
        <label className="search">
          <input
            aria-label={strings.typeEmoji}
            placeholder={strings.typeEmoji}
            onChange={({ target }) => select(target.value.trim())}
          />
        </label>
      </header>
      <Suspense>
        <EmojiGrid onSelect={select} />
      </Suspense>
    </dialog>
  )
}
