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
      URL.revokeObjectURL(made)
    }
  }, [roost, chat, order, isHere])
  return isHere ? address : undefined
}

/** Gives a file to the person, in the place where the browser stores files. */
export function save(address: string, name: string): void {
  const link = document.createElement('a')
  link.href = address
  link.download = name
  link.click()
}
