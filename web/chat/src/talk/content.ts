/** The content of a message's file on this device. */

import { useEffect, useState } from 'react'
import type { MessageEntry } from 'roost-client'
import { useRoost } from '../roost'

/** The address of a message's file, if this device has it. */
export function useContent({ chat, order, content }: MessageEntry): string | undefined {
  const roost = useRoost()
  const isHere = content.is === 'file' && content.file.isHere
  const [address, setAddress] = useState<string>()
  useEffect(() => {
    if (!isHere) return
    let isOver = false
    let made = ''
    void roost.file({ chat, order }).then((file) => {
      if (!file || isOver) return
      made = URL.createObjectURL(file)
      setAddress(made)
    })
    return () => {
      isOver = true
      setAddress(undefined)
      URL.revokeObjectURL(made)
    }
  }, [roost, chat, order, isHere])
  return isHere ? address : undefined
}

/** The browser reads the content after the click, so its address stays valid for a minute. */
export function saveBlob(content: Blob, name: string): void {
  const address = URL.createObjectURL(content.slice(0, content.size, 'application/octet-stream'))
  save(address, name)
  setTimeout(() => URL.revokeObjectURL(address), 60_000)
}

/** Gives a file to the person, in the place where the browser stores files. */
export function save(address: string, name: string): void {
  const link = document.createElement('a')
  link.href = address
  link.download = name
  link.click()
}
