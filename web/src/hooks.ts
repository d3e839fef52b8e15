/** React context and hooks for the SDK client. */

import { createContext, use, useEffect, useState, useSyncExternalStore } from 'react'
import {
  type Account,
  type Chat,
  type ConnectionState,
  type Group,
  type GroupRole,
  isGroup,
  type Message,
  type Profile,
  type Roost,
  type RoostEvent,
  ServerError,
} from 'roost-sdk-js'
import { displayName } from './display_names'

export const RoostContext = createContext<Roost | undefined>(undefined)

/** False while a call covers the chats, or the host page hides the element or scrolls it away. */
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

export function useAccount(): Account | undefined {
  const roost = useRoost()
  return useSyncExternalStore(
    (onChange) => roost.subscribe((event) => event.type === 'reload' && onChange()),
    () => roost.account,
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
  isAffectedBy: (event: RoostEvent) => boolean = () => false,
): Value | undefined {
  const roost = useRoost()
  const [result, setResult] = useState<{ key: string; value: Value }>()
  // biome-ignore lint/correctness/useExhaustiveDependencies: `key` stands in for both callbacks
  useEffect(() => {
    const controller = new AbortController()
    let isFetching = false
    let isStale = false
    let hasFailed = false
    const fetchUntilFresh = async (): Promise<void> => {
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
    const load = (): void => {
      isStale = true
      if (!isFetching) fetchUntilFresh().catch(console.error)
    }
    load()
    const unsubscribe = roost.subscribe((event) => {
      const isBackOnline = hasFailed && event.type === 'connection' && event.state.type === 'online'
      if (isBackOnline || event.type === 'reload' || isAffectedBy(event)) load()
    })
    return () => {
      controller.abort()
      unsubscribe()
    }
  }, [roost, key])
  return result?.key === key ? result.value : undefined
}

export function useChat(id: string): Chat | undefined {
  return useQuery(id, (roost) => roost.getChat(id), affectsChat(id))
}

export function useProfiles(ids: string[]): Profile[] | undefined {
  const fetchValue = (roost: Roost) => Promise.all(ids.map((id) => roost.getCachedProfile(id)))
  return useQuery(ids.join(), fetchValue, affectsProfiles(ids))
}

export const useProfile = (id: string): Profile | undefined => useProfiles([id])?.[0]

export const useContacts = (): Profile[] =>
  useQuery('contacts', (roost) => roost.getContacts(), affectsProfiles()) ?? []

export const usePendingCount = (): number | undefined =>
  useQuery(
    'pending count',
    (roost) => roost.pendingCount(),
    ({ type }) => type === 'changed',
  )

export const useMessage = (chat: string, localId: number): Message | undefined =>
  useMessagesById(chat, [localId])?.[0]

/** Returns those of the given messages that exist, in the order of the chat. */
export function useMessagesById(chat: string, localIds: number[]): Message[] | undefined {
  const fetchValue = async (roost: Roost): Promise<Message[]> =>
    (await Promise.all(localIds.map((localId) => roost.getMessage(chat, localId))))
      .filter((message) => message !== undefined)
      .sort(bySortKey)
  return useQuery(`${chat} ${localIds}`, fetchValue, affectsChat(chat))
}

export const bySortKey = (a: { sortKey: string }, b: { sortKey: string }): number =>
  a.sortKey < b.sortKey ? -1 : 1

/** Returns `undefined` for a direct chat. */
export function useGroup(chat: string): Group | undefined {
  return useQuery(
    chat,
    async (roost) => (isGroup(chat) ? roost.getGroup(chat) : undefined),
    (event) => event.type === 'changed' && event.groups.includes(chat),
  )
}

/** Returns a user's role in a group, if they are a member. */
export const roleOf = (group: Group | undefined, user: string | undefined): GroupRole | undefined =>
  group?.members.find((member) => member.user === user)?.role

/** Returns the time at which a moderator's mute of this user in a group ends, while it lasts. */
export function useMuteEnd(group: Group | undefined): number | undefined {
  const endsMs = group?.muteEndsMs ?? 0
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
  before: string | undefined,
): Message[] | undefined {
  const key = `${chat} ${limit} ${before}`
  const [previous, setPrevious] = useState<{ chat: string; messages: Message[] }>()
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

export const useDisplayName = (id: string): string => displayName(id, useProfile(id))

export const affectsChat =
  (chat: string) =>
  (event: RoostEvent): boolean =>
    event.type === 'changed' && event.chats.includes(chat)

/** Matches changes to the given profiles, or to any profile. */
export const affectsProfiles =
  (ids?: string[]) =>
  (event: RoostEvent): boolean =>
    event.type === 'changed' && event.profiles.some((id) => ids?.includes(id) ?? true)

/**
 * Returns a map from each chat to the user who is typing in it. Entries time out, because the
 * notification that typing has stopped may be lost.
 */
export function useTyping(): ReadonlyMap<string, string> {
  const roost = useRoost()
  const [typing, setTyping] = useState(new Map<string, string>())
  useEffect(() => {
    const typists = new Map<string, { user: string; timer: number }>()
    const publish = (): void =>
      setTyping(new Map([...typists].map(([chat, { user }]) => [chat, user])))
    const stop = (chat: string): void => {
      clearTimeout(typists.get(chat)?.timer)
      if (typists.delete(chat)) publish()
    }
    const unsubscribe = roost.subscribe((event) => {
      if (event.type === 'message') {
        const { chat, author } = event.message
        if (typists.get(chat)?.user === author) stop(chat)
      }
      if (event.type !== 'typing') return
      const { chat, user, isTyping } = event
      if (isTyping || typists.get(chat)?.user === user) stop(chat)
      if (!isTyping) return
      typists.set(chat, { user, timer: setTimeout(() => stop(chat), TYPING_TIMEOUT_MS) })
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
