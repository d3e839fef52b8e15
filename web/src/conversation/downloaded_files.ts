/** Access to downloaded files. */

import { useEffect, useState } from 'react'
import type { MessageView } from 'roost-sdk-js'
import { useRoost } from '../hooks'

/** Returns an object URL for a message's file, if it is needed and on this device. */
export function useFileUrl(message: MessageView | undefined, isNeeded = true): string | undefined {
  const roost = useRoost()
  const { chat = '', sortKey = 0, content } = message ?? {}
  const isDownloaded = isNeeded && content?.type === 'file' && content.file.isDownloaded
  const [url, setUrl] = useState<string>()
  useEffect(() => {
    if (!isDownloaded) return
    let isCancelled = false
    let objectUrl = ''
    void roost.getFile({ chat, sortKey }).then((file) => {
      if (!file || isCancelled) return
      objectUrl = URL.createObjectURL(file)
      setUrl(objectUrl)
    })
    return () => {
      isCancelled = true
      setUrl(undefined)
      URL.revokeObjectURL(objectUrl)
    }
  }, [roost, chat, sortKey, isDownloaded])
  return isDownloaded ? url : undefined
}

/**
 * Saves a blob to the browser's download folder. The browser reads it asynchronously, so the object
 * URL is kept valid for a minute.
 */
export function saveBlob(content: Blob, name: string): void {
  const url = URL.createObjectURL(content.slice(0, content.size, 'application/octet-stream'))
  saveUrl(url, name)
  setTimeout(() => URL.revokeObjectURL(url), 60_000)
}

/** Saves a file to the browser's download folder. */
export function saveUrl(url: string, name: string): void {
  const link = document.createElement('a')
  link.href = url
  link.download = name
  link.click()
}
