/**
 * The attachment tray: selected files, shown above the composer until they are sent. The composer's
 * text becomes the caption.
 */

import { type ReactNode, useEffect, useState, useSyncExternalStore } from 'react'
import {
  imageName,
  isImage,
  mayContainLocation,
  mediaKind,
  type PreparedImage,
  prepareImage,
} from 'roost-sdk-js'
import { attempt } from '../attempt'
import { Icon, IconButton } from '../components/icon'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { useRoost } from '../hooks'
import { formatBytes, strings } from '../i18n'
import type { MediaInfo } from '../media/media_info'
import { fileTypeLabel } from './file_message'

/** A selected file and a promise for its prepared content. */
export interface PendingAttachment {
  key: number
  name: string
  bytes: number
  /**
   * Whether the file was submitted and is being stored. The write continues after the composer
   * unmounts, so this flag keeps a newly mounted composer from sending the file again.
   */
  isSending?: boolean
  /**
   * Whether the tray warns that the file is sent with metadata that may include GPS coordinates.
   * For an image, that is known only once it is ready.
   */
  hasLocationWarning: boolean
  /** The prepared content. It must not be sent while it `mayHaveLocation` without a warning. */
  ready: Promise<Partial<PreparedImage> & { content: Blob; name: string; mayHaveLocation: boolean }>
}

let nextKey = 0

/** Starts preparing a file, so that an image is re-encoded while the user types a caption. */
function prepareAttachment(file: File): PendingAttachment {
  const mayHaveLocation = mayContainLocation(file)
  // An image that this browser cannot decode is sent as a plain file, so the recipient also sees it
  // as a file.
  const plainFile = {
    content: isImage({ mimeType: file.type }) ? file.slice() : file,
    name: file.name,
    mayHaveLocation,
  }
  const mayBeImage = file.type.startsWith('image/')
  const image = mayBeImage ? prepareImage(file).catch(() => undefined) : Promise.resolve(undefined)
  const ready = image.then(async (image) =>
    image
      ? {
          ...image,
          name: renameImage(file.name, image.content.type),
          mayHaveLocation: mayHaveLocation && image.isOriginal,
        }
      : { ...plainFile, ...(await describeMedia(file)) },
  )
  const hasLocationWarning = mayHaveLocation && !mayBeImage
  return { key: nextKey++, name: file.name, bytes: file.size, hasLocationWarning, ready }
}

/** Replaces the extension of an image that was converted to another format. */
const renameImage = (name: string, type: string): string =>
  imageName(name, type) === name ? name : imageName(name.replace(/\.[a-z]{3,4}$/i, ''), type)

/** Reads the length and poster of audio or video. Without them, the file can still be sent. */
export async function describeMedia(file: Blob): Promise<MediaInfo> {
  if (!mediaKind({ mimeType: file.type })) return {}
  return import('../media/media_info')
    .then(({ readMediaInfo }) => readMediaInfo(file))
    .catch(() => ({}))
}

export interface Attachments {
  files: PendingAttachment[]
  /** Whether the last selection included a directory or an empty file, which cannot be sent. */
  hasSkippedFiles: boolean
  add: (files: Iterable<File>) => void
  remove: (files: PendingAttachment[]) => void
  setSending: (files: PendingAttachment[], isSending: boolean) => void
}

/** Unsent files by user and chat. They are kept while the user switches chats. */
const unsentFiles = new Map<string, PendingAttachment[]>()
const listeners = new Set<() => void>()

export const clearAttachments = (): void => unsentFiles.clear()

function subscribe(listener: () => void): () => void {
  listeners.add(listener)
  return () => listeners.delete(listener)
}

export function useAttachments(chat: string): Attachments {
  const key = `${useRoost().account?.user} ${chat}`
  const files = useSyncExternalStore(subscribe, () => unsentFiles.get(key)) ?? NO_FILES
  const [hasSkippedFiles, setSkippedFiles] = useState(false)
  const update = (transform: (files: PendingAttachment[]) => PendingAttachment[]): void => {
    unsentFiles.set(key, transform(unsentFiles.get(key) ?? []))
    for (const listener of listeners) listener()
  }
  const patch = (changedFiles: PendingAttachment[], fields: Partial<PendingAttachment>): void =>
    update((previous) =>
      previous.map((file) => (includes(changedFiles, file) ? { ...file, ...fields } : file)),
    )
  const add = (selection: Iterable<File>): void => {
    const selectedFiles = [...selection]
    setSkippedFiles(selectedFiles.some(({ size }) => size === 0))
    const added = selectedFiles.filter(({ size }) => size > 0).map(prepareAttachment)
    update((previous) => [...previous, ...added])
    for (const file of added)
      attempt(async () => patch([file], { hasLocationWarning: (await file.ready).mayHaveLocation }))
  }
  const remove = (removedFiles: PendingAttachment[]): void => {
    setSkippedFiles(false)
    update((previous) => previous.filter((file) => !includes(removedFiles, file)))
  }
  const setSending = (changedFiles: PendingAttachment[], isSending: boolean): void =>
    patch(changedFiles, { isSending })
  return { files, hasSkippedFiles, add, remove, setSending }
}

const includes = (files: PendingAttachment[], file: PendingAttachment): boolean =>
  files.some(({ key }) => key === file.key)

const NO_FILES: PendingAttachment[] = []

export function AttachmentTray({ files, remove }: Attachments): ReactNode {
  return (
    <>
      <ul className="attachment-tray">
        {files.map((file) => (
          <AttachmentItem key={file.key} file={file} onRemove={() => remove([file])} />
        ))}
      </ul>
      {files.some(({ hasLocationWarning }) => hasLocationWarning) && (
        <p className="warning" role="status">
          <Icon name="info" />
          <span>{strings.locationWarning}</span>
        </p>
      )}
    </>
  )
}

function AttachmentItem({
  file,
  onRemove,
}: {
  file: PendingAttachment
  onRemove: () => void
}): ReactNode {
  const [thumbnail, setThumbnail] = useState<Uint8Array>()
  const { ready } = file
  useEffect(() => attempt(async () => setThumbnail((await ready).thumbnail)), [ready])
  const url = useThumbnailUrl(thumbnail)
  return (
    <li title={file.name} aria-busy={file.isSending}>
      {url ? (
        <img src={url} alt={file.name} />
      ) : (
        <>
          <span className="file-type" aria-hidden="true">
            {fileTypeLabel(file.name)}
          </span>
          <span>
            <b className="truncate" dir="auto">
              {file.name}
            </b>
            <small>{formatBytes(file.bytes)}</small>
          </span>
        </>
      )}
      {!file.isSending && (
        <IconButton icon="close" label={strings.cancelFile(file.name)} onPress={onRemove} />
      )}
    </li>
  )
}
