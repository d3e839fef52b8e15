/** A message bubble. */

import { type KeyboardEvent, type ReactNode, use, useEffect, useState } from 'react'
import { type Encryption, getCallEntry, isImage, type Message } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { hueFor } from '../components/avatar'
import { useGestures } from '../components/gestures'
import { Icon, IconButton } from '../components/icon'
import { StatusTick } from '../components/status_tick'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { excerpt, previewText } from '../excerpt'
import { isExposed } from '../exposure'
import { useDisplayName, useRoost } from '../hooks'
import { formatListTime, formatTime, strings } from '../i18n'
import { errorCodeMessage, uploadErrorMessage } from '../i18n/error_messages'
import { forwardPath, navigate, navigateToMessage, receiptsPath } from '../routes'
import { type Tile, tileAttributes } from './album'
import { CallBody } from './call_entry'
import { CanSendContext, type ComposerMode } from './composer_mode'
import { EmojiDialog } from './emoji_picker'
import { FileBody } from './file_message'
import { FormattedText, isOnlyEmoji } from './formatted_text'
import { MessageMenu } from './message_menu'
import { MessageText } from './message_text'
import { Reactions, ReactionsDialog } from './reactions'
import { DeleteDialog, SelectionContext } from './selection'

/**
 * Delay before an unsent message is drawn as an outline. Without the delay, every message would
 * flash as an outline before the server accepts it.
 */
const PENDING_STYLE_DELAY_MS = 1_000

export function Bubble(props: {
  message: Message
  name: string
  showAuthor: boolean
  encryption: Encryption
  /** Set if the message is a photo in an album. */
  tile?: Tile
  /** Whether the message was written on an earlier day than the day separator above it. */
  isFromEarlierDay: boolean
  /** Whether the user navigated to this message. */
  isHighlighted: boolean
  onComposerMode: (mode: ComposerMode) => void
}): ReactNode {
  const { message, name, showAuthor, tile, isFromEarlierDay, isHighlighted, onComposerMode } = props
  const { content, status, reply } = message
  const [isMenuOpen, setMenuOpen] = useState(false)
  const [isDeleting, setDeleting] = useState(false)
  const [isReacting, setReacting] = useState(false)
  const [isListingReactions, setListingReactions] = useState(false)
  const roost = useRoost()
  const selection = use(SelectionContext)
  const isSelecting = selection.localIds.length > 0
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
      data-local-id={message.localId}
      data-sort-key={message.sortKey}
      {...(tile && tileAttributes(tile))}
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
            checked={selection.localIds.includes(message.localId)}
            onChange={() => selection.toggle(message.localId)}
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
        <Reactions message={message} onOpen={() => setListingReactions(true)} />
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
      {isExposed(message, props.encryption) && (
        <p className={message.isOwn ? 'error' : 'error incoming'}>
          <span>
            <Icon name="unlock" />
            {strings.encryptionOff}
          </span>
        </p>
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
          onSelect={(emoji) => roost.react(message, emoji)}
          onClose={() => setReacting(false)}
        />
      )}
      {isListingReactions && (
        <ReactionsDialog message={message} onClose={() => setListingReactions(false)} />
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

function useIsPending({ status, timestampMs }: Message): boolean {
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

export function AuthorName({ id }: { id: string }): ReactNode {
  return (
    <span className="author truncate" dir="auto" style={{ '--hue': hueFor(id) } as object}>
      {useDisplayName(id)}
    </span>
  )
}

function Quote({ chat, reply }: { chat: string; reply: NonNullable<Message['reply']> }): ReactNode {
  const { file } = reply
  const text = file ? previewText({ type: 'file', file, text: reply.text }) : excerpt(reply.text)
  const name = useDisplayName(reply.author)
  const me = useRoost().account?.user
  const thumbnail = useThumbnailUrl(file && isImage(file) ? file.thumbnail : undefined)
  return (
    <button
      type="button"
      className={thumbnail ? 'quote has-thumbnail' : 'quote'}
      style={{ '--hue': hueFor(reply.author) } as object}
      disabled={reply.localId === undefined || reply.isDeleted}
      onClick={() => navigateToMessage(chat, reply.localId)}
    >
      <b dir="auto">{reply.author === me ? strings.you : name}</b>
      <span className="truncate" dir="auto">
        {reply.isDeleted ? (
          <i>{strings.deleted}</i>
        ) : text ? (
          <FormattedText text={text} isPreview />
        ) : (
          <i>{strings.notOnDevice}</i>
        )}
      </span>
      {thumbnail && <img src={thumbnail} alt="" />}
    </button>
  )
}

function Body(props: {
  message: Message
  isPending: boolean
  isExpanded: boolean
  children: ReactNode
}): ReactNode {
  const { message, isPending, isExpanded, children } = props
  const { content } = message
  const call = getCallEntry(content)
  if (call)
    return (
      <CallBody message={message} call={call}>
        {children}
      </CallBody>
    )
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
    case 'undecryptable':
      return (
        <p className="tombstone">
          {strings[content.type]}
          {children}
        </p>
      )
    case 'file':
      return (
        <FileBody message={message} isPending={isPending}>
          {children}
        </FileBody>
      )
    case 'groupChanged':
    case 'accountChanged':
    case 'keysChanged':
    case 'gap':
      return null
  }
}

/** Explains why a message or its file was not delivered, and offers next steps. */
function DeliveryError({
  message,
  name,
  onComposerMode,
}: {
  message: Message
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
  if (message.notDeliveredTo.length > 0) {
    return (
      <p className="error">
        <span>
          <Icon name="alert" />
          {strings.notDeliveredTo(message.notDeliveredTo.length)}
        </span>
        <button type="button" onClick={() => navigate(receiptsPath(message.chat, message.localId))}>
          {strings.messageInfo}
        </button>
        {'text' in content && (
          <button
            type="button"
            onClick={() => navigate(forwardPath(message.chat, [message.localId]))}
          >
            {strings.forward}
          </button>
        )}
      </p>
    )
  }
  if (status?.type !== 'rejected' && status?.type !== 'expired' && status?.type !== 'unknown')
    return null
  const describeCode: typeof errorCodeMessage =
    content.type === 'file' && !content.file.id ? uploadErrorMessage : errorCodeMessage
  const reason =
    status.type === 'rejected'
      ? strings.notSent(status.reason ?? describeCode(status.code, message.chat))
      : status.type === 'unknown'
        ? strings.statusUnknown
        : message.isEncrypted
          ? strings.notDelivered
          : strings.expired(name)
  return (
    <p className="error" role="alert">
      <span>
        <Icon name="alert" />
        {reason}
      </span>
      <span>
        {!getCallEntry(content) && (
          <button
            type="button"
            disabled={roost.account?.isRemoved}
            onClick={() => attempt(() => roost.resend(message))}
          >
            {strings.tryAgain}
          </button>
        )}
        <button type="button" onClick={() => attempt(() => roost.deleteLocally(message))}>
          {strings.delete}
        </button>
      </span>
    </p>
  )
}
