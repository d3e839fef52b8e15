/** All emoji, in the groups and order of Unicode TS #51. */

import { type ReactNode, useState } from 'react'
import allEmoji from 'unicode-emoji-json/data-ordered-emoji.json'
import { strings } from '../i18n'

/** The first emoji and the name of each group. */
const GROUPS = Object.entries(strings.emojiGroups)
const GROUP_STARTS = GROUPS.map(([first]) => allEmoji.indexOf(first))

/** Whether this device's fonts draw an emoji as one glyph, rather than as its parts or a box. */
const isSupported = (() => {
  const context = document.createElement('canvas').getContext('2d')
  const width = (text: string): number => context?.measureText(text).width ?? 0
  const [emojiWidth, boxWidth] = [width('🍇'), width('\u{10fffd}')]
  return (emoji: string): boolean =>
    width(emoji) < 1.7 * emojiWidth && (width(emoji) !== boxWidth || boxWidth === emojiWidth)
})()

export function EmojiGrid({ onSelect }: { onSelect: (emoji: string) => void }): ReactNode {
  const [group, setGroup] = useState(0)
  const emojis = allEmoji.slice(GROUP_STARTS[group], GROUP_STARTS[group + 1]).filter(isSupported)
  return (
    <div className="emoji-grid">
      <div>
        {GROUPS.map(([first, name], index) => (
          <button
            key={first}
            type="button"
            aria-label={name}
            title={name}
            aria-pressed={index === group}
            onClick={() => setGroup(index)}
          >
            {first}
          </button>
        ))}
      </div>
      <div key={group}>
        {emojis.map((emoji) => (
          <button key={emoji} type="button" onClick={() => onSelect(emoji)}>
            {emoji}
          </button>
        ))}
      </div>
    </div>
  )
}
