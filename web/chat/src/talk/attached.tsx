/** Files that are about to be sent: they wait above the text, which becomes their caption. */

import { type ReactNode, useEffect, useState, useSyncExternalStore } from 'react'
import { isPicture, mayContainLocation, type Picture, pictureOf } from 'roost-client'
import { Icon, Tool } from '../parts/icon'
import { useAddress } from '../parts/address'
import { useRoost } from '../roost'
import { sizeOf, words } from '../words'
import { kindOf } from './file'

/** What is shown of a file, and what is sent when it is ready. */
export interface Attached {
  key: number
  name: string
  bytes: number
  /** `mayHaveLocation`: it is sent with metadata that can hold GPS coordinates. */
  ready: Promise<Partial<Picture> & { content: Blob; mayHaveLocation: boolean }>
}

let keys = 0

/** Pictures are drawn anew while the person writes a caption. */
function attachedOf(file: File): Attached {
  const mayHaveLocation = mayContainLocation(file)
  // An image that could not be decoded here is not shown as one, neither here nor to its recipient.
  const asFile = { content: isPicture(file) ? file.slice() : file, mayHaveLocation }
  const picture = file.type.startsWith('image/') ? pictureOf(file).catch(() => undefined) : Promise.resolve(undefined)
  const ready = picture.then((picture) => (picture ? { ...picture, mayHaveLocation: mayHaveLocation && picture.isOriginal } : asFile))
  return { key: keys++, name: file.name, bytes: file.size, ready }
}

export interface AttachedFiles {
  files: Attached[]
  /** The last choice had a directory or an empty file, which cannot be sent. */
  hasSkipped: boolean
  add: (files: Iterable<File>) => void
  remove: (files: Attached[]) => void
}

/** The unsent files by user and chat. They stay while the user looks into other chats. */
const unsent = new Map<string, Attached[]>()
const listeners = new Set<() => void>()

function subscribe(listener: () => void): () => void {
  listeners.add(listener)
  return () => listeners.delete(listener)
}

export function useAttached(chat: string): AttachedFiles {
  const key = `${useRoost().account?.user} ${chat}`
  const files = useSyncExternalStore(subscribe, () => unsent.get(key)) ?? NONE
  const [hasSkipped, setSkipped] = useState(false)
  const update = (change: (files: Attached[]) => Attached[]): void => {
    unsent.set(key, change(unsent.get(key) ?? []))
    for (const listener of listeners) listener()
  }
  const add = (chosen: Iterable<File>): void => {
    const all = [...chosen]
    setSkipped(all.some(({ size }) => size === 0))
    update((before) => [...before, ...all.filter(({ size }) => size > 0).map(attachedOf)])
  }
  const remove = (gone: Attached[]): void => {
    setSkipped(false)
    update((before) => before.filter((file) => !gone.includes(file)))
  }
  return { files, hasSkipped, add, remove }
}

const NONE: Attached[] = []

export function Shelf({ files, remove }: AttachedFiles): ReactNode {
  const [mayHaveLocation, setMayHaveLocation] = useState(false)
  useEffect(() => {
    let isOver = false
    setMayHaveLocation(false)
    for (const { ready } of files) void ready.then((file) => !isOver && file.mayHaveLocation && setMayHaveLocation(true))
    return () => void (isOver = true)
  }, [files])
  return (
    <>
      <ul className="shelf-of-files">
        {files.map((file) => (
          <Item key={file.key} file={file} onRemove={() => remove([file])} />
        ))}
      </ul>
      {mayHaveLocation && (
        <p className="warn" role="status">
          <Icon name="info" />
          <span>{words.locationWarning}</span>
        </p>
      )}
    </>
  )
}

function Item({ file, onRemove }: { file: Attached; onRemove: () => void }): ReactNode {
  const [preview, setPreview] = useState<Uint8Array>()
  useEffect(() => void file.ready.then(({ preview }) => setPreview(preview)), [file])
  const address = useAddress(preview)
  return (
    <li title={file.name}>
      {address ? (
        <img src={address} alt={file.name} />
      ) : (
        <>
          <span className="kind" aria-hidden="true">
            {kindOf(file.name)}
          </span>
          <span>
            <b className="one" dir="auto">
              {file.name}
            </b>
            <small>{sizeOf(file.bytes)}</small>
          </span>
        </>
      )}
      <Tool icon="close" label={words.cancelFile(file.name)} onPress={onRemove} />
    </li>
  )
}
