/** Emoji for people who write with a mouse and a keyboard. Phones have their own. */

import { type KeyboardEvent, type ReactNode, useEffect, useRef, useState } from 'react'
import { Tool } from '../parts/icon'
import { words } from '../words'

const EMOJI = [
  '😀 😃 😄 😁 😅 😂 🤣 😊 🙂 😉 😍 🥰 😘 😋 😜 🤪 🤔 🤗 😎 🥳 😏 😌 😴 😐 🙄 😬 😮 😲 😳 🥺 😢 😭 😤 😡 🤯 😱 🥶 🤒 🤧 😇',
  '👍 👎 👌 ✌️ 🤞 🤙 👋 👏 🙌 🙏 💪 🤝 👀 ❤️ 🧡 💛 💚 💙 💜 🖤 💔 💯 ✨ 🔥 🎉 🎂 🎁 🎈',
  '☀️ ⛅ 🌧️ ❄️ 🌈 🌸 🌻 🌲 🐶 🐱 🐦 🐟 🦋 🍎 🍓 🍞 🧀 🍕 🍝 🍰 ☕ 🍵 🍺 🍷 🚲 🚗 🚆 ✈️ ⛵ 🏠 ⛰️ 🏖️ ⚽ 🎵 📷 📱 💡 ⏰ ✅ ❌ ❓ ❗',
].map((group) => group.split(' '))

export function EmojiButton({ onChoose }: { onChoose: (emoji: string) => void }): ReactNode {
  const [isOpen, setOpen] = useState(false)
  const place = useRef<HTMLSpanElement>(null)
  useEffect(() => {
    if (!isOpen) return
    const close = (event: Event): void => {
      if (!event.composedPath().some((each) => each === place.current)) setOpen(false)
    }
    addEventListener('pointerdown', close)
    return () => removeEventListener('pointerdown', close)
  }, [isOpen])
  const onKey = (event: KeyboardEvent): void => {
    if (event.key === 'Escape') setOpen(false)
  }
  return (
    <span ref={place} className="emoji" onKeyDown={onKey}>
      <Tool icon="smile" label={words.emoji} onPress={() => setOpen(!isOpen)} />
      {isOpen && (
        <div role="group" aria-label={words.emoji}>
          {EMOJI.map((group, at) => (
            <p key={at}>
              {group.map((emoji) => (
                <button key={emoji} type="button" onClick={() => onChoose(emoji)}>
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
