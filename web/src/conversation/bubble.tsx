/** A message bubble. */

import { type KeyboardEvent, type ReactNode, use, useEffect, useState } from 'react'
import { isImage, type MessageView } from 'roost-sdk-js'
import { hueFor } from '../components/avatar'
import { useGestures } from '../components/gestures'
import { Icon, IconButton } from '../components/icon'
import { StatusTick } from '../components/status_tick'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { excerpt, previewText } from '../excerpt'
import { useDisplayName, useRoost } from '../hooks'
import { formatListTime, formatTime, strings } from '../i18n'
import { errorCodeMessage, uploadErrorMessage } from '../i18n/error_messages'
import { navigate, navigateToMessage, receiptsPath } from '../routes'
import { CanSendContext, type ComposerMode } from './composer_mode'
import { EmojiDialog } from './emoji_picker'
import { FileBody } from './file_message'
import { FormattedText, isOnlyEmoji } from './formatted_text'
import { MessageMenu } from './message_menu'
import { MessageText } from './message_text'
import { DeleteDialog, SelectionContext } from './selection'

/**
 * Delay before an unsent message is drawn as an outline. Without the delay, every message would
 * flash as an outline before the server accepts it.
 */
const PENDING_STYLE_DELAY_MS = 1_000

export function Bubble(props: {
  message: MessageView
  name: string
  showAuthor: boolean
  /** Whether the message was written on an earlier day than the day separator above it. */
  isFromEarlierDay: boolean
  /** Whether the user navigated to this message. */
  isHighlighted: boolean
  onComposerMode: (mode: ComposerMode) => void
}): ReactNode {
  const { message, name, showAuthor, isFromEarlierDay, isHighlighted, onComposerMode } = props
  const { content, status, reactions, reply } = message
  const [isMenuOpen, setMenuOpen] = useState(false)
  const [isDeleting, setDeleting] = useState(false)
  const [isReacting, setReacting] = useState(false)
  const roost = useRoost()
  const selection = use(SelectionContext)
  const isSelecting = selection.sortKeys.length > 0
  const canReply = use(CanSendContext) && message.messageRef !== undefined
  const startReply = (): void => onComposerMode({ type: 'reply', message })
  const gestures = useGestures(() => setMenuOpen(true), canReply ? startReply : undefined)
  const isDeleted = content.type === 'deleted' || content.type === 'redacted'
  const isPending = useIsPending(message)
  // A progress ring replaces the tick during an upload.
  const isUploading = content.type === 'file' && !content.file.id
  const isPhoto = content.type === 'file' && isImage(content.file)
  const isEmpty = isDeleted || (content.type === 'file' && content.file.isExpired)
  const classNames = [
    'bubble',
    isPending && 'pending',
    isEmpty && 'empty',
    isPhoto && 'photo',
    isPhoto && !content.text && 'no-caption',
    content.type === 'text' && !reply && isOnlyEmoji(content.text) && 'large-emoji',
  ]
  const handlers = {
    onKeyDown: (event: KeyboardEvent) => {
      if (event.key !== 'Enter' || event.target !== event.currentTarget) return
      event.preventDefault()
      setMenuOpen(true)
    },
    ...gestures,
  }
  return (
    <li
      data-sort-key={message.sortKey}
      tabIndex={-1}
      aria-current={isHighlighted || undefined}
      {...(isDeleted || isSelecting ? {} : handlers)}
    >
      {isSelecting && (
        <label className="select-message">
          <input
            className="check"
            type="checkbox"
            aria-label={`${strings.select}: ${previewText(content)}`}
            checked={selection.sortKeys.includes(message.sortKey)}
            onChange={() => selection.toggle(message.sortKey)}
          />
        </label>
      )}
      <div className={classNames.filter(Boolean).join(' ')}>
        {showAuthor && <AuthorName id={message.author} />}
        {reply && <Quote chat={message.chat} reply={reply} />}
        <Body message={message} isPending={isPending} isExpanded={isHighlighted}>
          <span className="meta">
            {message.isEdited && !isDeleted && strings.edited}{' '}
            <time>{(isFromEarlierDay ? formatListTime : formatTime)(message.timestampMs)}</time>
            {!isUploading && <StatusTick status={status} />}
          </span>
        </Body>
        {reactions && Object.keys(reactions).length > 0 && (
          <Reactions message={message} reactions={reactions} />
        )}
      </div>
      {!isDeleted && !isSelecting && (
        <span className="message-actions">
          <IconButton
            icon="smile"
            label={strings.react}
            isPointerOnly
            onPress={() => setMenuOpen(true)}
          />
          {canReply && (
            <IconButton
              icon="reply"
              label={strings.reply}
              flipInRtl
              isPointerOnly
              onPress={startReply}
            />
          )}
          <IconButton
            icon="more"
            label={strings.more}
            isPointerOnly
            onPress={() => setMenuOpen(true)}
          />
        </span>
      )}
      <DeliveryError message={message} name={name} onComposerMode={onComposerMode} />
      {isMenuOpen && (
        <MessageMenu
          message={message}
          onComposerMode={onComposerMode}
          onMoreReactions={() => setReacting(true)}
          onDelete={() => setDeleting(true)}
          onClose={() => setMenuOpen(false)}
        />
      )}
      {isReacting && (
        <EmojiDialog
          onSelect={(emoji) =>
            void roost.send(message.chat, { type: 'reaction', emoji, target: message })
          }
          onClose={() => setReacting(false)}
        />
      )}
      {(isMenuOpen || isDeleting) && (
        <DeleteDialog
          chat={message.chat}
          messages={[message]}
          isOpen={isDeleting}
          onClose={() => setDeleting(false)}
        />
      )}
    </li>
  )
}

function useIsPending({ status, timestampMs }: MessageView): boolean {
  const isQueued = status?.type === 'queued'
  const [isOverdue, setOverdue] = useState(
    isQueued && Date.now() - timestampMs > PENDING_STYLE_DELAY_MS,
  )
  useEffect(() => {
    if (!isQueued) return
    const timer = setTimeout(
      () => setOverdue(true),
      Math.max(0, timestampMs + PENDING_STYLE_DELAY_MS - Date.now()),
    )
    return () => clearTimeout(timer)
  }, [isQueued, timestampMs])
  return (
    status?.type === 'rejected' ||
    status?.type === 'expired' ||
    status?.type === 'unknown' ||
    (isQueued && isOverdue)
  )
}

function AuthorName({ id }: { id: string }): ReactNode {
  return (
    <span className="author truncate" dir="auto" style={{ '--hue': hueFor(id) } as object}>
      {useDisplayName(id)}
    </span>
  )
}

function Quote({
  chat,
  reply,
}: {
  chat: string
  reply: NonNullable<MessageView['reply']>
}): ReactNode {
  const name = useDisplayName(reply.author)
  const me = useRoost().account?.user
  const thumbnail = useThumbnailUrl(reply.thumbnail)
  return (
    <button
      type="button"
      className={thumbnail ? 'quote has-thumbnail' : 'quote'}
      style={{ '--hue': hueFor(reply.author) } as object}
      disabled={reply.sortKey === undefined || reply.isDeleted}
      onClick={() => navigateToMessage(chat, reply.sortKey)}
    >
      <b dir="auto">{reply.author === me ? strings.you : name}</b>
      <span className="truncate" dir="auto">
        {reply.isDeleted ? (
          <i>{strings.deleted}</i>
        ) : reply.text ? (
          <FormattedText text={excerpt(reply.text)} isPreview />
        ) : reply.sortKey === undefined ? (
          <i>{strings.notOnDevice}</i>
        ) : reply.isVoice ? (
          strings.voiceMessage
        ) : (
          strings.photo
        )}
      </span>
      {thumbnail && <img src={thumbnail} alt="" />}
    </button>
  )
}

function Body(props: {
  message: MessageView
  isPending: boolean
  isExpanded: boolean
  children: ReactNode
}): ReactNode {
  const { message, isPending, isExpanded, children } = props
  const { content } = message
  switch (content.type) {
    case 'text':
    case 'custom':
      return (
        <p dir="auto">
          <MessageText text={content.text} isExpanded={isExpanded} />
          {children}
        </p>
      )
    case 'deleted':
    case 'redacted':
      return (
        <p className="tombstone">
          {content.type === 'deleted' && content.isBySelf ? strings.youDeleted : strings.deleted}
          {children}
        </p>
      )
    case 'unsupported':
      return (
        <p className="tombstone">
          {strings.unsupported}
          {children}
        </p>
      )
    case 'file':
      return (
        <FileBody message={message} isPending={isPending}>
          {children}
        </FileBody>
      )
    case 'group':
    case 'account':
    case 'gap':
      return null
  }
}

function Reactions({
  message,
  reactions,
}: {
  message: MessageView
  reactions: Record<string, string>
}): ReactNode {
  const roost = useRoost()
  const me = roost.account?.user ?? ''
  const canSend = use(CanSendContext)
  const counts = new Map<string, number>()
  for (const emoji of Object.values(reactions)) counts.set(emoji, (counts.get(emoji) ?? 0) + 1)
  return (
    <span className="reactions">
      {[...counts].map(([emoji, count]) => {
        const isOwn = reactions[me] === emoji
        const toggle = (): void =>
          void roost.send(message.chat, {
            type: 'reaction',
            emoji: isOwn ? '' : emoji,
            target: message,
          })
        return (
          <button
            key={emoji}
            type="button"
            aria-pressed={isOwn}
            aria-label={`${emoji} ${count}`}
            disabled={!canSend}
            onClick={toggle}
          >
            {emoji}
            {count > 1 && <b>{count}</b>}
          </button>
        )
      })}
    </span>
  )
}

/** Explains why a message or its file was not delivered, and offers next steps. */
function DeliveryError({
  message,
  name,
  onComposerMode,
}: {
  message: MessageView
  name: string
  onComposerMode: (mode: ComposerMode) => void
}): ReactNode {
  const roost = useRoost()
  const { status, content, isOwn } = message
  if (!isOwn && content.type === 'file' && content.file.isExpired) {
    return (
      <p className="error incoming">
        <span>{strings.fileExpired}</span>
        <button type="button" onClick={() => onComposerMode({ type: 'reply', message })}>
          {strings.requestAgain}
        </button>
      </p>
    )
  }
  if (message.notDeliveredTo?.length) {
    return (
      <p className="error">
        <span>
          <Icon name="alert" />
          {strings.notDeliveredTo(message.notDeliveredTo.length)}
        </span>
        <button type="button" onClick={() => navigate(receiptsPath(message.chat, message.sortKey))}>
          {strings.messageInfo}
        </button>
      </p>
    )
  }
  if (status?.type !== 'rejected' && status?.type !== 'expired' && status?.type !== 'unknown')
    return null
  const describeCode =
    content.type === 'file' && !content.file.id ? uploadErrorMessage : errorCodeMessage
  const reason =
    status.type === 'rejected'
      ? strings.notSent(describeCode(status.code))
      : status.type === 'unknown'
        ? strings.statusUnknown
        : strings.expired(name)
  return (
    <p className="error" role="alert">
      <span>
        <Icon name="alert" />
        {reason}
      </span>
      <span>
        <button type="button" disabled={roost.isRemoved} onClick={() => void roost.resend(message)}>
          {strings.tryAgain}
        </button>
        <button type="button" onClick={() => void roost.deleteLocally(message)}>
          {strings.delete}
        </button>
      </span>
    </p>
  )
}
