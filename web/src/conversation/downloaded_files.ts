/** Access to downloaded files. */

import { useEffect, useState } from 'react'
import type { Message } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { useRoost } from '../hooks'

/** Returns an object URL for a message's file, if it is needed and on this device. */
export function useFileUrl(message: Message | undefined, isNeeded = true): string | undefined {
  const roost = useRoost()
  const { chat = '', localId = 0, content } = message ?? {}
  const isDownloaded = isNeeded && content?.type === 'file' && content.file.isDownloaded
  const [url, setUrl] = useState<string>()
  useEffect(() => {
    if (!isDownloaded) return
    let isCancelled = false
    let objectUrl = ''
    attempt(async () => {
      const file = await roost.getFile({ chat, localId })
      if (!file || isCancelled) return
      objectUrl = URL.createObjectURL(file)
      setUrl(objectUrl)
    })
    return () => {
      isCancelled = true
      setUrl(undefined)
      URL.revokeObjectURL(objectUrl)
    }
  }, [roost, chat, localId, isDownloaded])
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
