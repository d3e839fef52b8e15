/** Image and file messages in each state: transferring, downloaded or expired. */

import { type ReactNode, useEffect, useState } from 'react'
import { type FileInfo, isImage, type MessageView } from 'roost-client'
import { Icon } from '../components/icon'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { excerpt } from '../excerpt'
import { useRoost } from '../hooks'
import { formatBytes, formatProgress, strings } from '../i18n'
import { imagePath, navigate } from '../routes'
import { saveBlob, useFileUrl } from './downloaded_files'
import { imageBoxStyle } from './image_box'
import { MessageText } from './message_text'

/** Returns the progress of a running transfer, from 0 to 1. */
function useProgress({ chat, sortKey }: MessageView): number | undefined {
  const roost = useRoost()
  const [progress, setProgress] = useState<number>()
  useEffect(
    () =>
      roost.subscribe(
        (event) =>
          event.type === 'progress' &&
          event.chat === chat &&
          event.sortKey === sortKey &&
          setProgress(event.fraction),
      ),
    [roost, chat, sortKey],
  )
  return progress
}

/** Whether a file is still being uploaded. */
const isUploadPending = ({ status }: MessageView, { id }: FileInfo): boolean =>
  !id && status?.type === 'queued'

/**
 * The body of a file message. `isPending` is true if the message should be shown as not yet
 * accepted by the server.
 */
export function FileBody(props: {
  message: MessageView
  isPending: boolean
  children: ReactNode
}): ReactNode {
  const { content } = props.message
  if (content.type !== 'file') return null
  const Body = isImage(content.file) ? ImageBody : DocumentBody
  return <Body {...props} file={content.file} text={content.text} />
}

interface BodyProps {
  message: MessageView
  file: FileInfo
  text: string
  isPending: boolean
  /** The timestamp and tick. */
  children: ReactNode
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
    void roost.download(message)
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
            onClick={() => navigate(imagePath(message.chat, message.sortKey))}
          />
        )}
        {isUploading && isPending && (
          <ProgressRing
            progress={progress ?? 0}
            label={strings.cancelFile(strings.photo)}
            onPress={() => void roost.deleteLocally(message)}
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
    void roost.getFile(message).then((content) => content && saveBlob(content, file.name))
  }, [isRequested, isDownloaded])
  const handlePress = (): void => {
    setRequested(true)
    if (!isDownloaded) void roost.download(message)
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
            onPress={() => void roost.deleteLocally(message)}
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

function ProgressRing({
  progress,
  label,
  onPress,
}: {
  progress: number
  label?: string
  onPress?: () => void
}): ReactNode {
  const style = { '--progress': Math.max(0.04, progress) } as object
  if (!label)
    return (
      <span
        className="progress-ring"
        role="progressbar"
        aria-label={strings.file}
        aria-valuenow={Math.round(progress * 100)}
        style={style}
      />
    )
  return (
    <button
      type="button"
      className="progress-ring"
      style={style}
      aria-label={label}
      title={strings.cancel}
      onClick={onPress}
    >
      <Icon name="close" />
    </button>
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
