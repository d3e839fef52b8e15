/** The chat list as state. It loads in pages, and a change reads only the chats that it names. */

import { useEffect, useState } from 'react'
import type { Chat } from 'roost-sdk-js'
import { bySortKey, useRoost } from '../hooks'

export const PAGE_SIZE = 100

export interface ChatPages {
  /** The chats loaded so far. An unchanged chat keeps its identity. */
  chats: Chat[]
  /** Set if there may be another page. */
  loadMore?: () => void
}

/** Without `isArchived`, the list has both kinds of chats. */
export function useChatPages(pageSize: number, isArchived?: boolean): ChatPages | undefined {
  const roost = useRoost()
  const [pages, setPages] = useState<ChatPages>()
  useEffect(() => {
    const chats = new Map<string, Chat>()
    const changedIds = new Set<string>()
    /** The sort key up to which the list is loaded, unless all of it is. */
    let end: string | undefined
    let isClosed = false
    // Reads run one at a time, so that an older result never replaces a newer one.
    let queue = Promise.resolve()
    const enqueue = (read: () => Promise<void>): void => {
      queue = queue.then(() => (isClosed ? undefined : read().then(publish))).catch(console.error)
    }
    const publish = (): void => {
      const after = end
      const loadMore = (): void =>
        enqueue(async () => (end === after ? readPage(pageSize, after) : undefined))
      if (!isClosed)
        setPages({
          chats: [...chats.values()].sort(bySortKey),
          loadMore: after === undefined ? undefined : loadMore,
        })
    }
    const readPage = async (limit: number, after?: string): Promise<void> => {
      const page = await roost.getChats(limit, after, isArchived)
      if (after === undefined) chats.clear()
      for (const chat of page) chats.set(chat.id, chat)
      end = page[limit - 1]?.sortKey
    }
    const readAll = (): Promise<void> => readPage(Math.max(pageSize, chats.size))
    const readChanged = async (): Promise<void> => {
      const ids = [...changedIds]
      changedIds.clear()
      if (ids.length > PAGE_SIZE) return readAll()
      for (const chat of await Promise.all(ids.map((id) => roost.getChat(id)))) {
        const isLoaded = end === undefined || chat.sortKey <= end
        if (chat.isListed && isLoaded && chat.isArchived === (isArchived ?? chat.isArchived))
          chats.set(chat.id, chat)
        else chats.delete(chat.id)
      }
    }
    const unsubscribe = roost.subscribe((event) => {
      if (event.type === 'reload') enqueue(readAll)
      if (event.type !== 'changed' || event.chats.length === 0) return
      if (changedIds.size === 0) enqueue(readChanged)
      for (const id of event.chats) changedIds.add(id)
    })
    enqueue(readAll)
    return () => {
      isClosed = true
      unsubscribe()
    }
  }, [roost, pageSize, isArchived])
  return pages
}

/** Returns the whole list, for the screens that search it. */
export const useAllChats = (): Chat[] => useChatPages(Infinity)?.chats ?? []
