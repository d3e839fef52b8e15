/** The context menu of a message. */

import { type ReactNode, use } from 'react'
import { isGroup, type MessageView, mediaKind } from 'roost-sdk-js'
import { ContextMenu, type MenuItem } from '../components/context_menu'
import { IconButton } from '../components/icon'
import { CanReportContext, useRoost } from '../hooks'
import { strings } from '../i18n'
import { forwardPath, navigate, receiptsPath, reportPath } from '../routes'
import { CanSendContext, type ComposerMode } from './composer_mode'
import { saveBlob } from './downloaded_files'
import { canForward, canRevise, SelectionContext } from './selection'

const QUICK_REACTIONS = ['👍', '❤️', '😂', '😮', '😢', '🙏']

export function MessageMenu(props: {
  message: MessageView
  onComposerMode: (mode: ComposerMode) => void
  onMoreReactions: () => void
  onDelete: () => void
  onClose: () => void
}): ReactNode {
  const { message, onComposerMode, onMoreReactions, onDelete, onClose } = props
  const roost = useRoost()
  const { toggle } = use(SelectionContext)
  const { chat, sortKey, content, isOwn, reactions } = message
  const canSend = use(CanSendContext)
  const canRefer = canSend && message.messageRef !== undefined
  const canReport = use(CanReportContext)
  const text = 'text' in content ? content.text : ''
  const ownReaction = reactions?.[roost.account?.user ?? '']
  const items: MenuItem[] = []
  const add = (icon: string, name: string, onPress: () => void) =>
    items.push({ icon, name, onPress })
  if (canRefer) add('reply', strings.reply, () => onComposerMode({ type: 'reply', message }))
  if (!roost.isRemoved && canForward(message))
    add('share', strings.forward, () => navigate(forwardPath(chat, [sortKey])))
  if (text) add('copy', strings.copy, () => void navigator.clipboard.writeText(text))
  if (content.type === 'file' && content.file.isDownloaded && mediaKind(content.file))
    add(
      'download',
      strings.save,
      () => void roost.getFile(message).then((blob) => blob && saveBlob(blob, content.file.name)),
    )
  if (canSend && isOwn && canRevise(message) && content.type === 'text')
    add('pencil', strings.edit, () => onComposerMode({ type: 'edit', message }))
  if (canRefer && isOwn && isGroup(chat))
    add('eye', strings.messageInfo, () => navigate(receiptsPath(chat, sortKey)))
  add('select', strings.select, () => toggle(sortKey))
  if (canReport && !isOwn && message.author && 'text' in content)
    add('flag', strings.report, () => navigate(reportPath(chat, sortKey)))
  items.push({ icon: 'trash', name: strings.delete, isDestructive: true, onPress: onDelete })
  const react = (emoji: string): void =>
    void roost.send(chat, {
      type: 'reaction',
      emoji: emoji === ownReaction ? '' : emoji,
      target: message,
    })
  return (
    <ContextMenu label={strings.message} items={items} onClose={onClose}>
      {canRefer && (
        <div className="quick-reactions">
          {QUICK_REACTIONS.map((emoji) => (
            <button
              key={emoji}
              type="button"
              className="icon-button"
              aria-pressed={emoji === ownReaction}
              onClick={() => react(emoji)}
            >
              {emoji}
            </button>
          ))}
          <IconButton icon="plus" label={strings.moreReactions} onPress={onMoreReactions} />
        </div>
      )}
    </ContextMenu>
  )
}
