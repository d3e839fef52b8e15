/** Files that are about to be sent: they wait above the text, which becomes their caption. */

import { type ReactNode, useCallback, useState } from 'react'
import { type Picture, pictureOf } from 'roost-client'
import { Tool } from '../parts/icon'
import { sizeOf, words } from '../words'
import { kindOf } from './file'

/** What is shown of a file, and what is sent when it is ready. */
export interface Attached {
  key: number
  name: string
  bytes: number
  /** Only for pictures. */
  address?: string
  ready: Promise<Partial<Picture> & { content: Blob }>
}

let keys = 0

/** Pictures are drawn anew while the person writes a caption. */
function attachedOf(file: File): Attached {
  const isShown = file.type.startsWith('image/')
  const ready = isShown ? pictureOf(file).then((picture) => picture ?? { content: file }) : Promise.resolve({ content: file })
  return { key: keys++, name: file.name, bytes: file.size, address: isShown ? URL.createObjectURL(file) : undefined, ready }
}

export interface AttachedFiles {
  files: Attached[]
  add: (files: Iterable<File>) => void
  remove: (files: Attached[]) => void
}

export function useAttached(): AttachedFiles {
  const [files, setFiles] = useState<Attached[]>([])
  // Directories and empty files cannot be sent.
  const add = useCallback((files: Iterable<File>) => {
    const fresh = [...files].filter(({ size }) => size > 0).map(attachedOf)
    setFiles((before) => [...before, ...fresh])
  }, [])
  const remove = useCallback((gone: Attached[]) => {
    for (const { address } of gone) if (address) URL.revokeObjectURL(address)
    setFiles((before) => before.filter((file) => !gone.includes(file)))
  }, [])
  return { files, add, remove }
}

export function Shelf({ files, remove }: AttachedFiles): ReactNode {
  return (
    <ul className="shelf-of-files">
      {files.map((file) => (
        <li key={file.key} title={file.name}>
          {file.address ? (
            <img src={file.address} alt={file.name} />
          ) : (
            <span className="kind" aria-hidden="true">
              {kindOf(file.name)}
            </span>
          )}
          {!file.address && (
            <span>
              <b className="one" dir="auto">
                {file.name}
              </b>
              <small>{sizeOf(file.bytes)}</small>
            </span>
          )}
          <Tool icon="close" label={words.cancelFile(file.name)} onPress={() => remove([file])} />
        </li>
      ))}
    </ul>
  )
}
