/** Full-screen viewer for a chat's images. */

import { type KeyboardEvent, type ReactNode, useEffect, useRef, useState } from 'react'
import { isImage, type Message, type Roost } from 'roost-sdk-js'
import { Icon, IconButton } from '../components/icon'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { excerpt } from '../excerpt'
import { affectsChat, useDisplayName, useMessage, useQuery, useRoost } from '../hooks'
import { formatDay, formatTime, strings } from '../i18n'
import { chatPath, forwardPath, navigateBack, replaceRoute } from '../routes'
import { saveUrl, useFileUrl } from './downloaded_files'
import { MessageText } from './message_text'

/** Maximum number of messages scanned for images. */
const SCANNED_MESSAGES_MAX = 2_000
/** Height-to-width ratio above which an image scrolls instead of shrinking to fit. */
const TALL_IMAGE_RATIO = 2.6

const getThumbnail = ({ content }: Message): Uint8Array | undefined =>
  content.type === 'file' ? content.file.thumbnail : undefined

const isViewable = ({ content }: Message): boolean =>
  content.type === 'file' && Boolean(content.file.isDownloaded) && isImage(content.file)

/** The viewer has its own route, so that the back button closes it. */
export default function ImageViewer({
  chat,
  localId,
}: {
  chat: string
  localId: number
}): ReactNode {
  const message = useMessage(chat, localId)
  const isUnavailable = message !== undefined && !isViewable(message)
  useEffect(() => {
    if (isUnavailable) navigateBack(chatPath(chat))
  }, [isUnavailable, chat])
  return (
    message &&
    !isUnavailable && <Gallery message={message} onClose={() => navigateBack(chatPath(chat))} />
  )
}

function Gallery({ message, onClose }: { message: Message; onClose: () => void }): ReactNode {
  const dialog = useRef<HTMLDialogElement>(null)
  const [localId, setLocalId] = useState(message.localId)
  const findImages = async (roost: Roost): Promise<Message[]> => {
    const messages = await roost.getMessages(message.chat, SCANNED_MESSAGES_MAX)
    return messages.filter(isViewable)
  }
  const chatImages = useQuery(message.chat, findImages, affectsChat(message.chat))
  const images = chatImages?.some(({ localId }) => localId === message.localId)
    ? chatImages
    : [message]
  const currentIndex = Math.max(
    0,
    images.findIndex((image) => image.localId === localId),
  )
  const current = images[currentIndex] ?? message
  useEffect(() => {
    // A dialog restores focus when it is closed, but not when back navigation unmounts it.
    const opener = (dialog.current?.getRootNode() as Document | ShadowRoot | undefined)
      ?.activeElement
    dialog.current?.showModal()
    return () => (opener as HTMLElement | null | undefined)?.focus({ preventScroll: true })
  }, [])
  const step = (delta: number): void => {
    const next = images[currentIndex + delta]
    if (next) setLocalId(next.localId)
  }
  const handleKeyDown = (event: KeyboardEvent): void => {
    const nextKey = document.documentElement.dir === 'rtl' ? 'ArrowLeft' : 'ArrowRight'
    event.stopPropagation()
    if (event.key === 'ArrowLeft' || event.key === 'ArrowRight')
      step(event.key === nextKey ? 1 : -1)
  }
  return (
    <dialog
      ref={dialog}
      className="viewer"
      aria-label={strings.photo}
      onClose={onClose}
      onKeyDown={handleKeyDown}
    >
      <CurrentImage message={current} onClose={() => dialog.current?.close()} />
      {images.length > 1 && (
        <div className="filmstrip">
          {images.map((image, index) => (
            <Thumbnail
              key={image.localId}
              message={image}
              label={strings.photoPosition(index + 1, images.length)}
              isCurrent={index === currentIndex}
              onPress={() => setLocalId(image.localId)}
            />
          ))}
        </div>
      )}
    </dialog>
  )
}

function CurrentImage({ message, onClose }: { message: Message; onClose: () => void }): ReactNode {
  const me = useRoost().account?.user
  const name = useDisplayName(message.author)
  const url = useFileUrl(message)
  const thumbnail = useThumbnailUrl(getThumbnail(message))
  const { content, author, timestampMs, chat, localId } = message
  const forward = (): void => replaceRoute(forwardPath(chat, [localId]))
  // The elements are reused from one image to the next, which preserves keyboard focus.
  const figure = useRef<HTMLElement>(null)
  // biome-ignore lint/correctness/useExhaustiveDependencies: resets the scroll for each image
  useEffect(() => {
    figure.current?.scrollTo(0, 0)
  }, [localId, url])
  if (content.type !== 'file') return null
  const { width = 0, height = 0 } = content.file
  return (
    <>
      <header>
        <IconButton icon="close" label={strings.close} onPress={onClose} />
        <p>
          <span className="truncate" dir="auto">
            {author === me ? strings.you : name}
          </span>
          <small>{strings.dayAt(formatDay(timestampMs), formatTime(timestampMs))}</small>
        </p>
        <IconButton
          icon="share"
          flipInRtl
          label={strings.forward}
          isDisabled={!url}
          onPress={forward}
        />
        <IconButton
          icon="download"
          label={strings.save}
          isDisabled={!url}
          onPress={() => url && saveUrl(url, content.file.name)}
        />
      </header>
      <figure
        ref={figure}
        className={height > TALL_IMAGE_RATIO * width ? 'long' : undefined}
        // biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users must be able to scroll
        tabIndex={0}
      >
        <img src={url ?? thumbnail} alt={excerpt(content.text) || strings.photo} />
        {content.text && (
          <figcaption dir="auto">
            <MessageText key={localId} text={content.text} />
          </figcaption>
        )}
      </figure>
    </>
  )
}

function Thumbnail(props: {
  message: Message
  label: string
  isCurrent: boolean
  onPress: () => void
}): ReactNode {
  const { message, label, isCurrent, onPress } = props
  const button = useRef<HTMLButtonElement>(null)
  const thumbnail = useThumbnailUrl(getThumbnail(message))
  useEffect(() => {
    if (isCurrent) button.current?.scrollIntoView({ block: 'nearest', inline: 'center' })
  }, [isCurrent])
  return (
    <button
      ref={button}
      type="button"
      aria-label={label}
      aria-current={isCurrent || undefined}
      onClick={onPress}
    >
      {thumbnail ? <img src={thumbnail} alt="" /> : <Icon name="photo" />}
    </button>
  )
}
