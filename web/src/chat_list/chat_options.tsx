/** The per-device options of a chat, shared by its row's menu and its info panel. */

import { type ReactNode, useState } from 'react'
import { type Chat, type ChatPatch, isGroup } from 'roost-sdk-js'
import { ConfirmDialog } from '../components/confirm_dialog'
import type { MenuItem } from '../components/context_menu'
import { displayName } from '../display_names'
import { useRoost } from '../hooks'
import { strings } from '../i18n'
import { currentChat, replaceRoute } from '../routes'

/** Returns the options, and the confirmation dialog that the caller must render. */
export function useChatOptions(chat: Chat): { options: MenuItem[]; dialog: ReactNode } {
  const { id, profile, isPinned, isMuted, isArchived, hasLeft } = chat
  const roost = useRoost()
  const [emptyAs, setEmptyAs] = useState<'cleared' | 'deleted'>()
  const update = (patch: ChatPatch) => () => roost.updateChat(id, patch)
  const options: MenuItem[] = [
    {
      icon: 'pin',
      name: isPinned ? strings.unpin : strings.pinChat,
      onPress: update({ isPinned: !isPinned }),
    },
    {
      icon: 'mute',
      name: isMuted ? strings.unmute : strings.mute,
      onPress: update({ isMuted: !isMuted }),
    },
    {
      icon: 'archive',
      name: isArchived ? strings.unarchive : strings.archive,
      onPress: update({ isArchived: !isArchived }),
    },
    {
      icon: 'clear',
      name: strings.clearChat,
      isDestructive: true,
      onPress: () => setEmptyAs('cleared'),
    },
  ]
  // A member could not find a deleted group again.
  if (!isGroup(id) || hasLeft)
    options.push({
      icon: 'trash',
      name: strings.deleteChat,
      isDestructive: true,
      onPress: () => setEmptyAs('deleted'),
    })
  const isDeletion = emptyAs === 'deleted'
  const confirm = async (): Promise<void> => {
    await (isDeletion ? roost.deleteChat(id) : roost.clearChat(id))
    if (isDeletion && currentChat() === id) replaceRoute('#')
  }
  const dialog = emptyAs && (
    <ConfirmDialog
      title={(isDeletion ? strings.deleteChatQuestion : strings.clearChatQuestion)(
        displayName(id, profile),
      )}
      text={strings.clearChatHint}
      actions={[
        {
          text: isDeletion ? strings.deleteChat : strings.clearChat,
          isDestructive: true,
          onPress: confirm,
        },
      ]}
      onClose={() => setEmptyAs(undefined)}
    />
  )
  return { options, dialog }
}
