/** The context menu of a message. */

import { type ReactNode, use } from 'react'
import { type Content, isGroup, type Message, mediaKind } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { ContextMenu, type MenuItem } from '../components/context_menu'
import { IconButton } from '../components/icon'
import { useAccount, useRoost } from '../hooks'
import { strings } from '../i18n'
import { forwardPath, navigate, receiptsPath, reportPath } from '../routes'
import { CanSendContext, type ComposerMode } from './composer_mode'
import { saveBlob } from './downloaded_files'
import { canForward, canRevise, SelectionContext } from './selection'

const QUICK_REACTIONS = ['👍', '❤️', '😂', '😮', '😢', '🙏']

/** A text can be edited, and so can the caption of any file but a voice message. */
const isEditable = (content: Content): boolean =>
  content.type === 'text' || (content.type === 'file' && mediaKind(content.file) !== 'voice')

export function MessageMenu(props: {
  message: Message
  onComposerMode: (mode: ComposerMode) => void
  onMoreReactions: () => void
  onDelete: () => void
  onClose: () => void
}): ReactNode {
  const { message, onComposerMode, onMoreReactions, onDelete, onClose } = props
  const roost = useRoost()
  const { toggle } = use(SelectionContext)
  const { chat, localId, content, text, isOwn, reactions } = message
  const canSend = use(CanSendContext)
  const canRefer = canSend && message.messageRef !== undefined
  const canReport = useAccount()?.canReport
  const ownReaction = reactions[roost.account?.user ?? '']
  const items: MenuItem[] = []
  const add = (icon: string, name: string, onPress: () => unknown) =>
    items.push({ icon, name, onPress })
  if (canRefer) add('reply', strings.reply, () => onComposerMode({ type: 'reply', message }))
  if (!roost.account?.isRemoved && canForward(message))
    add('share', strings.forward, () => navigate(forwardPath(chat, [localId])))
  if (text) add('copy', strings.copy, () => navigator.clipboard.writeText(text))
  if (content.type === 'file' && content.file.isDownloaded && mediaKind(content.file))
    add('download', strings.save, () =>
      roost.getFile(message).then((blob) => blob && saveBlob(blob, content.file.name)),
    )
  if (canSend && isOwn && canRevise(message) && isEditable(content))
    add('pencil', strings.edit, () => onComposerMode({ type: 'edit', message }))
  if (canRefer && isOwn && isGroup(chat))
    add('eye', strings.messageInfo, () => navigate(receiptsPath(chat, localId)))
  add('select', strings.select, () => toggle(localId))
  if (canReport && !isOwn && message.author && 'text' in content)
    add('flag', strings.report, () => navigate(reportPath(chat, localId)))
  items.push({ icon: 'trash', name: strings.delete, isDestructive: true, onPress: onDelete })
  const react = (emoji: string): void =>
    attempt(() => roost.react(message, emoji === ownReaction ? '' : emoji))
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
