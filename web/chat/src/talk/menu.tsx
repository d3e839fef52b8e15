/** What people can do with a message. The message stays where it is, and the rest goes dark. */

import { type ReactNode, use, useLayoutEffect, useRef } from 'react'
import { isGroup, type MessageEntry } from 'roost-client'
import { arrows } from '../parts/arrows'
import { Icon } from '../parts/icon'
import { forwardAddress, go, readersAddress } from '../place'
import { useRoost } from '../roost'
import { words } from '../words'
import { CanWrite, type Task } from './task'

const MOODS = ['👍', '❤️', '😂', '😮', '😢', '🙏']
/** The distance to the message and to the edges of the window, in pixels. */
const GAP = 8

export function Menu(props: { message: MessageEntry; onTask: (task: Task) => void; onDelete: () => void; onClose: () => void }): ReactNode {
  const { message, onTask, onDelete, onClose } = props
  const roost = useRoost()
  const dialog = useRef<HTMLDialogElement>(null)
  useLayoutEffect(() => {
    if (dialog.current) show(dialog.current)
  }, [])
  const { chat, order, content, isMine, reactions } = message
  const place = use(CanWrite) ? message.place : undefined
  const text = 'text' in content ? content.text : ''
  const canForward = !roost.isRemoved && (content.is === 'text' || (content.is === 'file' && content.file.isHere))
  const mood = reactions?.[roost.account?.user ?? '']
  const closing = (act: () => void) => (): void => {
    dialog.current?.close()
    act()
  }
  const item = (icon: string, name: string, act: () => void, isBad = false): ReactNode => (
    <li>
      <button type="button" className={isBad ? 'row bad' : 'row'} onClick={closing(act)}>
        <Icon name={icon} />
        <span>{name}</span>
      </button>
    </li>
  )
  const react = (emoji: string): void => void roost.send(chat, { is: 'reaction', emoji: emoji === mood ? '' : emoji, to: message })
  return (
    <dialog
      ref={dialog}
      className="press"
      aria-label={words.message}
      onClose={onClose}
      onKeyDown={arrows('button')}
      onClick={({ target, currentTarget }) => target === currentTarget && currentTarget.close()}
    >
      {place && (
        <div className="moods">
          {MOODS.map((emoji) => (
            <button key={emoji} type="button" className="tool" aria-pressed={emoji === mood} onClick={closing(() => react(emoji))}>
              {emoji}
            </button>
          ))}
        </div>
      )}
      <ul className="menu">
        {place && item('reply', words.reply, () => onTask({ is: 'reply', message }))}
        {canForward && item('share', words.forward, () => go(forwardAddress(chat, order)))}
        {text && item('copy', words.copy, () => void navigator.clipboard.writeText(text))}
        {place && isMine && content.is === 'text' && item('pencil', words.edit, () => onTask({ is: 'edit', message }))}
        {place && isMine && isGroup(chat) && item('eye', words.readers, () => go(readersAddress(chat, order)))}
        {item('bin', words.delete, onDelete, true)}
      </ul>
    </dialog>
  )
}

/** Opens the menu below its bubble, or above it, and tells the style where the bubble is. */
function show(dialog: HTMLDialogElement): void {
  const bubble = dialog.parentElement?.querySelector('.bubble')
  if (!bubble) return
  dialog.showModal()
  const { top, bottom, left, right, width, height } = bubble.getBoundingClientRect()
  const { offsetWidth, offsetHeight } = dialog
  const y = bottom + offsetHeight + 2 * GAP < innerHeight ? bottom + GAP : top - offsetHeight - GAP
  const isLeft = (bubble.closest('.mine') === null) === (document.dir !== 'rtl')
  const x = isLeft ? left : right - offsetWidth
  const within = (at: number, max: number): number => Math.max(GAP, Math.min(at, max - GAP))
  const places = { x: within(x, innerWidth - offsetWidth), y: within(y, innerHeight - offsetHeight), top, left, width, height }
  for (const [name, pixels] of Object.entries(places)) dialog.style.setProperty(`--${name}`, `${pixels}px`)
  dialog.style.setProperty('--corners', getComputedStyle(bubble).borderRadius)
}
