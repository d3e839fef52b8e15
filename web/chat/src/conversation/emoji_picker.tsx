/** Emoji picker for desktop. On-screen keyboards have their own. */

import { type KeyboardEvent, type ReactNode, useEffect, useRef, useState } from 'react'
import { IconButton } from '../components/icon'
import { strings } from '../i18n'

const EMOJI = [
  '😀 😃 😄 😁 😅 😂 🤣 😊 🙂 😉 😍 🥰 😘 😋 😜 🤪 🤔 🤗 😎 🥳 😏 😌 😴 😐 🙄 😬 😮 😲 😳 🥺 😢 😭 😤 😡 🤯 😱 🥶 🤒 🤧 😇',
  '👍 👎 👌 ✌️ 🤞 🤙 👋 👏 🙌 🙏 💪 🤝 👀 ❤️ 🧡 💛 💚 💙 💜 🖤 💔 💯 ✨ 🔥 🎉 🎂 🎁 🎈',
  '☀️ ⛅ 🌧️ ❄️ 🌈 🌸 🌻 🌲 🐶 🐱 🐦 🐟 🦋 🍎 🍓 🍞 🧀 🍕 🍝 🍰 ☕ 🍵 🍺 🍷 🚲 🚗 🚆 ✈️ ⛵ 🏠 ⛰️ 🏖️ ⚽ 🎵 📷 📱 💡 ⏰ ✅ ❌ ❓ ❗',
].map((group) => group.split(' '))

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
          {EMOJI.map((group) => (
            <p key={group[0]}>
              {group.map((emoji) => (
                <button key={emoji} type="button" onClick={() => onSelect(emoji)}>
                  {emoji}
                </button>
              ))}
            </p>
          ))}
        </div>
      )}
    </span>
  )
}
