/** Image and file messages in each state: transferring, downloaded or expired. */

import { type ReactNode, Suspense, useEffect, useState } from 'react'
import { type FileMetadata, isImage, type Message, mediaKind } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { Icon } from '../components/icon'
import { onDemand } from '../components/on_demand'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { excerpt } from '../excerpt'
import { useRoost } from '../hooks'
import { formatBytes, formatProgress, strings } from '../i18n'
import { imagePath, navigate } from '../routes'
import { saveBlob, useFileUrl } from './downloaded_files'
import { imageBoxStyle } from './image_box'
import { MessageText } from './message_text'
import { isUploadPending, ProgressRing, useProgress } from './transfer_progress'

/**
 * The body of a file message. `isPending` is true if the message should be shown as not yet
 * accepted by the server.
 */
export function FileBody(props: {
  message: Message
  isPending: boolean
  children: ReactNode
}): ReactNode {
  const { content } = props.message
  if (content.type !== 'file') return null
  const Body = isImage(content.file)
    ? ImageBody
    : mediaKind(content.file) && !content.file.isExpired
      ? MediaBody
      : DocumentBody
  return <Body {...props} file={content.file} text={content.text} />
}

interface BodyProps {
  message: Message
  file: FileMetadata
  text: string
  isPending: boolean
  /** The timestamp and tick. */
  children: ReactNode
}

const Player = onDemand(
  async () => (await import('../media/player')).Player,
  ({ fallback }) => fallback,
)

function MediaBody(props: BodyProps): ReactNode {
  const { message, file, text, children } = props
  const placeholder =
    mediaKind(file) === 'video' ? (
      <div className="image-frame video" style={imageBoxStyle(file)} />
    ) : (
      <div className="file audio" />
    )
  const meta = !text && children
  const fallback = (
    <DocumentBody {...props} text="">
      {meta}
    </DocumentBody>
  )
  return (
    <>
      <Suspense fallback={placeholder}>
        <Player message={message} file={file} meta={meta} fallback={fallback} />
      </Suspense>
      {text && (
        <p dir="auto">
          <MessageText text={text} />
          {children}
        </p>
      )}
    </>
  )
}

function ImageBody({ message, file, text, isPending, children }: BodyProps): ReactNode {
  const roost = useRoost()
  const imageUrl = useFileUrl(message)
  const thumbnail = useThumbnailUrl(file.thumbnail)
  const progress = useProgress(message)
  const [isRequested, setRequested] = useState(false)
  const isUploading = isUploadPending(message, file)
  const isDownloading =
    !file.isDownloaded && !file.isExpired && (progress !== undefined || isRequested)
  const download = (): void => {
    setRequested(true)
    attempt(() => roost.download(message))
  }
  const label = text ? `${strings.openPhoto}: ${excerpt(text)}` : strings.openPhoto
  const src = imageUrl ?? thumbnail
  return (
    <>
      <div
        className={isUploading && isPending ? 'image-frame uploading' : 'image-frame'}
        style={imageBoxStyle(file)}
      >
        {src && (
          <img
            src={src}
            alt={excerpt(text) || strings.photo}
            className={imageUrl ? '' : 'blurred'}
            decoding="async"
            draggable={false}
          />
        )}
        {imageUrl && (
          <button
            type="button"
            className="open"
            aria-label={label}
            onClick={() => navigate(imagePath(message.chat, message.localId))}
          />
        )}
        {isUploading && isPending && (
          <ProgressRing
            progress={progress ?? 0}
            label={strings.cancelFile(strings.photo)}
            onPress={() => roost.deleteLocally(message)}
          />
        )}
        {isDownloading && <ProgressRing progress={progress ?? 0} />}
        {!file.isDownloaded && !file.isExpired && !isDownloading && (
          <button
            type="button"
            className="progress-ring idle"
            aria-label={strings.downloadFile(strings.photo)}
            onClick={download}
          >
            <Icon name="download" />
          </button>
        )}
        {file.isExpired && (
          <span className="expired">
            <Icon name="photo" />
            {strings.notOnServer}
          </span>
        )}
        {!text && children}
      </div>
      {text && (
        <p dir="auto">
          <MessageText text={text} />
          {children}
        </p>
      )}
    </>
  )
}

function DocumentBody({ message, file, text, children }: BodyProps): ReactNode {
  const roost = useRoost()
  const progress = useProgress(message)
  const [isRequested, setRequested] = useState(false)
  const isUploading = isUploadPending(message, file)
  const isDownloaded = file.isDownloaded ?? false
  const isDownloading = isRequested && !isDownloaded && !file.isExpired
  // Save a requested file once it has been downloaded.
  // biome-ignore lint/correctness/useExhaustiveDependencies: saves once per request
  useEffect(() => {
    if (!isRequested || !isDownloaded) return
    setRequested(false)
    attempt(() => roost.getFile(message).then((content) => content && saveBlob(content, file.name)))
  }, [isRequested, isDownloaded])
  const handlePress = (): void => {
    setRequested(true)
    if (!isDownloaded) attempt(() => roost.download(message))
  }
  const details =
    progress !== undefined && (isUploading || isDownloading)
      ? formatProgress(progress * file.sizeBytes, file.sizeBytes)
      : [getExtension(file.name), formatBytes(file.sizeBytes)].filter(Boolean).join(' · ')
  return (
    <>
      <div className="file">
        {isUploading ? (
          <ProgressRing
            progress={progress ?? 0}
            label={strings.cancelFile(file.name)}
            onPress={() => roost.deleteLocally(message)}
          />
        ) : isDownloading ? (
          <ProgressRing progress={progress ?? 0} />
        ) : (
          <span className="file-type" aria-hidden="true">
            {isDownloaded || file.isExpired ? fileTypeLabel(file.name) : <Icon name="download" />}
          </span>
        )}
        <span>
          <b className="truncate" dir="auto">
            {isUploading || isDownloading || file.isExpired ? (
              file.name
            ) : (
              <button
                type="button"
                className="truncate file-link"
                title={file.name}
                onClick={handlePress}
              >
                {file.name}
              </button>
            )}
          </b>
          <span className="file-footer">
            <small className="numeric" dir="auto">
              {file.isExpired ? strings.notOnServer : details}
            </small>
            {!text && children}
          </span>
        </span>
      </div>
      {text && (
        <p dir="auto">
          <MessageText text={text} />
          {children}
        </p>
      )}
    </>
  )
}

/**
 * Returns the uppercase file extension. It is shown separately, because long names are truncated on
 * screen.
 */
const getExtension = (name: string): string | undefined =>
  /\.([^.\s]+)$/.exec(name)?.[1]?.slice(0, 20).toUpperCase()

/** Returns the label on a file's tile, such as PDF. */
export function fileTypeLabel(name: string): ReactNode {
  const extension = /\.([a-z0-9]{1,4})$/i.exec(name)?.[1]
  return extension ? extension.toUpperCase() : <Icon name="file" />
}
