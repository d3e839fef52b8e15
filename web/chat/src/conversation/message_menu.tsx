/**
 * The context menu of a message. The message stays in place while the rest of the page is dimmed.
 */

import { type ReactNode, use, useLayoutEffect, useRef } from 'react'
import { isGroup, type MessageView } from 'roost-client'
import { arrowKeyNavigation } from '../components/arrow_keys'
import { Icon } from '../components/icon'
import { useRoost } from '../hooks'
import { strings } from '../i18n'
import { forwardPath, navigate, receiptsPath } from '../routes'
import { CanSendContext, type ComposerMode } from './composer_mode'

const QUICK_REACTIONS = ['👍', '❤️', '😂', '😮', '😢', '🙏']
/** Gap between the menu and both the message and the window edges. */
const GAP_PX = 8

export function MessageMenu(props: {
  message: MessageView
  onComposerMode: (mode: ComposerMode) => void
  onDelete: () => void
  onClose: () => void
}): ReactNode {
  const { message, onComposerMode, onDelete, onClose } = props
  const roost = useRoost()
  const dialog = useRef<HTMLDialogElement>(null)
  useLayoutEffect(() => {
    if (dialog.current) showNextToBubble(dialog.current)
  }, [])
  const { chat, sortKey, content, isOwn, reactions } = message
  const messageRef = use(CanSendContext) ? message.messageRef : undefined
  const text = 'text' in content ? content.text : ''
  const canForward =
    !roost.isRemoved &&
    (content.type === 'text' || (content.type === 'file' && content.file.isDownloaded))
  const ownReaction = reactions?.[roost.account?.user ?? '']
  const closeAnd = (action: () => void) => (): void => {
    dialog.current?.close()
    action()
  }
  const menuItem = (
    icon: string,
    name: string,
    action: () => void,
    isDestructive = false,
  ): ReactNode => (
    <li>
      <button
        type="button"
        className={isDestructive ? 'row danger' : 'row'}
        onClick={closeAnd(action)}
      >
        <Icon name={icon} />
        <span>{name}</span>
      </button>
    </li>
  )
  const react = (emoji: string): void =>
    void roost.send(chat, {
      type: 'reaction',
      emoji: emoji === ownReaction ? '' : emoji,
      target: message,
    })
  return (
    <dialog
      ref={dialog}
      className="context-menu"
      aria-label={strings.message}
      onClose={onClose}
      onKeyDown={arrowKeyNavigation('button')}
      onClick={({ target, currentTarget }) => target === currentTarget && currentTarget.close()}
    >
      {messageRef && (
        <div className="quick-reactions">
          {QUICK_REACTIONS.map((emoji) => (
            <button
              key={emoji}
              type="button"
              className="icon-button"
              aria-pressed={emoji === ownReaction}
              onClick={closeAnd(() => react(emoji))}
            >
              {emoji}
            </button>
          ))}
        </div>
      )}
      <ul className="menu">
        {messageRef &&
          menuItem('reply', strings.reply, () => onComposerMode({ type: 'reply', message }))}
        {canForward &&
          menuItem('share', strings.forward, () => navigate(forwardPath(chat, sortKey)))}
        {text && menuItem('copy', strings.copy, () => void navigator.clipboard.writeText(text))}
        {messageRef &&
          isOwn &&
          content.type === 'text' &&
          menuItem('pencil', strings.edit, () => onComposerMode({ type: 'edit', message }))}
        {messageRef &&
          isOwn &&
          isGroup(chat) &&
          menuItem('eye', strings.messageInfo, () => navigate(receiptsPath(chat, sortKey)))}
        {menuItem('trash', strings.delete, onDelete, true)}
      </ul>
    </dialog>
  )
}

/** Opens the menu below or above its bubble, and passes the bubble's position to CSS. */
function showNextToBubble(dialog: HTMLDialogElement): void {
  const bubble = dialog.parentElement?.querySelector('.bubble')
  if (!bubble) return
  dialog.showModal()
  const { top, bottom, left, right, width, height } = bubble.getBoundingClientRect()
  const { offsetWidth, offsetHeight } = dialog
  const y =
    bottom + offsetHeight + 2 * GAP_PX < innerHeight ? bottom + GAP_PX : top - offsetHeight - GAP_PX
  const isLeftAligned = (bubble.closest('.outgoing') === null) === (document.dir !== 'rtl')
  const x = isLeftAligned ? left : right - offsetWidth
  const clamp = (position: number, max: number): number =>
    Math.max(GAP_PX, Math.min(position, max - GAP_PX))
  const geometry = {
    x: clamp(x, innerWidth - offsetWidth),
    y: clamp(y, innerHeight - offsetHeight),
    top,
    left,
    width,
    height,
  }
  for (const [name, pixels] of Object.entries(geometry))
    dialog.style.setProperty(`--${name}`, `${pixels}px`)
  dialog.style.setProperty('--corners', getComputedStyle(bubble).borderRadius)
}
