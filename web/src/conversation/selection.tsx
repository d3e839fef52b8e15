/** Selecting several messages to forward or delete. */

import { createContext, type ReactNode, use, useEffect, useState } from 'react'
import { getCallEntry, type Message } from 'roost-sdk-js'
import { ConfirmDialog } from '../components/confirm_dialog'
import { IconButton } from '../components/icon'
import { roleOf, useGroup, useMessagesById, useRoost } from '../hooks'
import { strings } from '../i18n'
import { forwardPath, navigate } from '../routes'
import { CanSendContext } from './composer_mode'

interface Selection {
  /** Empty unless the user is selecting. */
  localIds: number[]
  toggle: (localId: number) => void
  clear: () => void
}

export const SelectionContext = createContext<Selection>({ localIds: [], toggle() {}, clear() {} })

export function useSelection(): Selection {
  const [localIds, setLocalIds] = useState<number[]>([])
  const toggle = (localId: number): void =>
    setLocalIds((keys) =>
      keys.includes(localId) ? keys.filter((key) => key !== localId) : [...keys, localId],
    )
  return { localIds, toggle, clear: () => setLocalIds([]) }
}

export const canForward = ({ content }: Message): boolean =>
  content.type === 'text' ||
  (content.type === 'custom' && !getCallEntry(content)) ||
  (content.type === 'file' && content.file.isDownloaded === true)

/** Covers the conversation's header while messages are selected. */
export function SelectionBar({ chat }: { chat: string }): ReactNode {
  const roost = useRoost()
  const { localIds, clear } = use(SelectionContext)
  const messages = useMessagesById(chat, localIds) ?? []
  const [isDeleting, setDeleting] = useState(false)
  useEffect(() => {
    const handleKeyDown = ({ key }: KeyboardEvent) => key === 'Escape' && !isDeleting && clear()
    addEventListener('keydown', handleKeyDown)
    return () => removeEventListener('keydown', handleKeyDown)
  })
  const forward = (): void => {
    navigate(forwardPath(chat, localIds))
    clear()
  }
  return (
    <header className="top-bar tool-bar">
      <IconButton icon="close" label={strings.cancel} onPress={clear} />
      <h1 aria-live="polite">{strings.selectedCount(localIds.length)}</h1>
      <IconButton
        icon="share"
        label={strings.forward}
        isDisabled={roost.account?.isRemoved || !messages.every(canForward)}
        onPress={forward}
      />
      <IconButton icon="trash" label={strings.delete} onPress={() => setDeleting(true)} />
      <DeleteDialog
        chat={chat}
        messages={messages}
        isOpen={isDeleting && messages.length > 0}
        onDeleted={clear}
        onClose={() => setDeleting(false)}
      />
    </header>
  )
}

/**
 * The delete dialog. Mount it before it opens, to prefetch the user's role. Otherwise a button that
 * depends on the role could appear just as the user taps.
 */
export function DeleteDialog(props: {
  chat: string
  messages: Message[]
  isOpen: boolean
  onDeleted?: () => void
  onClose: () => void
}): ReactNode {
  const { chat, messages, isOpen, onDeleted, onClose } = props
  const roost = useRoost()
  const role = roleOf(useGroup(chat), roost.account?.user)
  const isAdmin = role === 'admin' || role === 'owner'
  const canSend = use(CanSendContext)
  // A member who cannot post can still delete their own messages.
  const isMember = role !== undefined
  const canDelete = (message: Message) =>
    canRevise(message) && (message.isOwn ? canSend || isMember : canSend && isAdmin)
  if (!isOpen) return null
  const action = (text: string, remove: (message: Message) => Promise<void>) => ({
    text,
    isDestructive: true,
    onPress: () => Promise.all(messages.map(remove)).then(onDeleted),
  })
  const actions = [action(strings.deleteLocally, (message) => roost.deleteLocally(message))]
  if (messages.every(canDelete))
    actions.unshift(
      action(strings.deleteForEveryone, (message) => roost.deleteForEveryone(message)),
    )
  const title =
    messages.length > 1 ? strings.deleteSeveralQuestion(messages.length) : strings.deleteQuestion
  return <ConfirmDialog title={title} actions={actions} onClose={onClose} />
}

/** Whether a message is in a state in which it can be edited or deleted for everyone. */
export const canRevise = ({ messageRef, status, content }: Message): boolean =>
  content.type !== 'deleted' && (messageRef !== undefined || status?.type === 'queued')
