/** React context and hooks for the SDK client. */

import { createContext, use, useEffect, useState, useSyncExternalStore } from 'react'
import {
  type ChatView,
  type ConnectionState,
  type GroupRole,
  isAppUser,
  isGroup,
  type MessageView,
  type Roost,
  type RoostEvent,
  ServerError,
} from 'roost-sdk-js'
import { displayName } from './display_names'

export const RoostContext = createContext<Roost | undefined>(undefined)

/** False while the host page hides the element or has scrolled it out of view. */
export const OnScreenContext = /* @__PURE__ */ createContext(true)

export function useRoost(): Roost {
  const roost = use(RoostContext)
  if (!roost) throw new Error('useRoost must be used inside RoostContext')
  return roost
}

export function useConnection(): ConnectionState {
  const roost = useRoost()
  return useSyncExternalStore(
    (onChange) => roost.subscribe((event) => event.type === 'connection' && onChange()),
    () => roost.connection,
  )
}

/**
 * Returns the result of `fetchValue`, which reads from the store or the server. It is refetched
 * after each event that matches `isAffectedBy`, and on reconnect after a failure. `key` identifies
 * the query; when it changes, the old value is dropped immediately.
 */
export function useQuery<Value>(
  key: string,
  fetchValue: (roost: Roost, signal: AbortSignal) => Promise<Value>,
  isAffectedBy: (event: RoostEvent) => boolean = (event) => event.type === 'changed',
): Value | undefined {
  const roost = useRoost()
  const [result, setResult] = useState<{ key: string; value: Value }>()
  // biome-ignore lint/correctness/useExhaustiveDependencies: `key` stands in for both callbacks
  useEffect(() => {
    const controller = new AbortController()
    let isFetching = false
    let isStale = false
    let hasFailed = false
    const load = async (): Promise<void> => {
      isStale = true
      if (isFetching) return
      isFetching = true
      while (isStale && !controller.signal.aborted) {
        isStale = false
        hasFailed = false
        try {
          const value = await fetchValue(roost, controller.signal)
          if (!controller.signal.aborted) setResult({ key, value })
        } catch (error) {
          hasFailed = true
          if (!(error instanceof ServerError)) console.error(error)
        }
      }
      isFetching = false
    }
    void load()
    const unsubscribe = roost.subscribe((event) => {
      const isBackOnline = hasFailed && event.type === 'connection' && event.state.type === 'online'
      if (isBackOnline || isAffectedBy(event)) void load()
    })
    return () => {
      controller.abort()
      unsubscribe()
    }
  }, [roost, key])
  return result?.key === key ? result.value : undefined
}

export const useChats = (): ChatView[] | undefined => useQuery('chats', (roost) => roost.getChats())

export function useChat(id: string): ChatView | undefined {
  return useQuery(id, (roost) => roost.getChat(id), affectsChat(id))
}

export const useMessage = (chat: string, sortKey: number): MessageView | undefined =>
  useMessagesByKey(chat, [sortKey])?.[0]

/** Returns those of the given messages that exist. */
export function useMessagesByKey(chat: string, sortKeys: number[]): MessageView[] | undefined {
  const fetchValue = async (roost: Roost): Promise<MessageView[]> => {
    const pages = await Promise.all(sortKeys.map((key) => roost.getMessagesFrom(chat, key, 1)))
    return pages.flatMap((page, index) => page.filter(({ sortKey }) => sortKey === sortKeys[index]))
  }
  return useQuery(`${chat} ${sortKeys}`, fetchValue, affectsChat(chat))
}

/**
 * Fetches a group's members. The list is empty for a direct chat and for a group that this user has
 * left.
 */
export function useMembers(chat: string): { user: string; role: GroupRole }[] | undefined {
  const fetchValue = async (roost: Roost) =>
    isGroup(chat) && !(await roost.getChat(chat)).hasLeft
      ? (await roost.accounts.getGroup({ group: chat })).members
      : []
  return useQuery(chat, fetchValue, affectsChat(chat))
}

/** Returns the time at which a moderator's mute of this user in a group ends, while it lasts. */
export function useMuteEnd(chat: string): number | undefined {
  const fetchValue = async (roost: Roost) =>
    isGroup(chat) && isAppUser(roost.account?.user ?? '') && !(await roost.getChat(chat)).hasLeft
      ? Number((await roost.accounts.getGroup({ group: chat })).muteEndsMs)
      : 0
  const endsMs = useQuery(chat, fetchValue, affectsChat(chat)) ?? 0
  const [, rerender] = useState(0)
  useEffect(() => {
    const remainingMs = endsMs - Date.now()
    if (remainingMs <= 0 || remainingMs >= 2 ** 31) return
    const timer = setTimeout(() => rerender(endsMs), remainingMs + 1)
    return () => clearTimeout(timer)
  }, [endsMs])
  return endsMs > Date.now() ? endsMs : undefined
}

/**
 * Returns the last `limit` messages before the sort key `before`. The previous result is kept while
 * a new one loads.
 */
export function useMessages(
  chat: string,
  limit: number,
  before: number,
): MessageView[] | undefined {
  const key = `${chat} ${limit} ${before}`
  const [previous, setPrevious] = useState<{ chat: string; messages: MessageView[] }>()
  const messages = useQuery(
    key,
    (roost) => roost.getMessages(chat, limit, before),
    affectsChat(chat),
  )
  useEffect(() => {
    if (messages) setPrevious({ chat, messages })
  }, [chat, messages])
  return messages ?? (previous?.chat === chat ? previous.messages : undefined)
}

export const useDisplayName = (id: string): string => displayName(id, useChat(id)?.profile)

export const affectsChat =
  (chat: string) =>
  (event: RoostEvent): boolean =>
    event.type === 'changed' && event.chats.includes(chat)

/**
 * Returns a map from each chat to the user who is typing in it. Entries time out, because the
 * notification that typing has stopped may be lost.
 */
export function useTyping(): ReadonlyMap<string, string> {
  const roost = useRoost()
  const [typing, setTyping] = useState(new Map<string, string>())
  useEffect(() => {
    const typists = new Map<string, { by: string; sinceMs: number; timer: number }>()
    const publish = (): void => setTyping(new Map([...typists].map(([chat, { by }]) => [chat, by])))
    const stop = (chat: string): void => {
      clearTimeout(typists.get(chat)?.timer)
      if (typists.delete(chat)) publish()
    }
    const stopIfSent = async (chat: string): Promise<void> => {
      const [last] = await roost.getMessages(chat, 1)
      const typist = typists.get(chat)
      // Sort keys are based on the time in microseconds.
      if (typist && last?.author === typist.by && last.sortKey >= typist.sinceMs * 1000) stop(chat)
    }
    const unsubscribe = roost.subscribe((event) => {
      if (event.type === 'changed')
        event.chats.filter((chat) => typists.has(chat)).forEach(stopIfSent)
      if (event.type !== 'typing') return
      const { chat, by, isTyping } = event
      if (isTyping || typists.get(chat)?.by === by) stop(chat)
      if (!isTyping) return
      typists.set(chat, {
        by,
        sinceMs: Date.now(),
        timer: setTimeout(() => stop(chat), TYPING_TIMEOUT_MS),
      })
      publish()
    })
    return () => {
      unsubscribe()
      for (const { timer } of typists.values()) clearTimeout(timer)
    }
  }, [roost])
  return typing
}

const TYPING_TIMEOUT_MS = 8_000

/** Whether the server accepts reports. */
export const CanReportContext = createContext(false)
