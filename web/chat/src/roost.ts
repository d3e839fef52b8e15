/** The device of this browser, and what components show of its store. */

import { createContext, use, useEffect, useState, useSyncExternalStore } from 'react'
import { type Change, type ChatEntry, type ConnectionState, type GroupRole, isGroup, type MessageEntry, needsConsent, Refusal, type Roost } from 'roost-client'

export const Device = createContext<Roost | undefined>(undefined)

/** False while the page of another site hides the chat, or is scrolled away from it. */
export const OnScreen = /* @__PURE__ */ createContext(true)

export function useRoost(): Roost {
  const roost = use(Device)
  if (!roost) throw new Error('a component is outside of the device')
  return roost
}

export function useConnection(): ConnectionState {
  const roost = useRoost()
  return useSyncExternalStore(
    (tell) => roost.subscribe((change) => change.is === 'connection' && tell()),
    () => roost.connection,
  )
}

/**
 * What `read` finds in the store or at the server, read again after each change that concerns it, and after a failure as soon as there is
 * a connection. `key` names what is read: with another one, the old value is gone at once.
 */
export function useStored<Value>(
  key: string,
  read: (roost: Roost, unwanted: AbortSignal) => Promise<Value>,
  concerns: (change: Change) => boolean = (change) => change.is === 'changed',
): Value | undefined {
  const roost = useRoost()
  const [stored, setStored] = useState<{ key: string; value: Value }>()
  useEffect(() => {
    const unwanted = new AbortController()
    let isReading = false
    let isOld = false
    let hasFailed = false
    const load = async (): Promise<void> => {
      isOld = true
      if (isReading) return
      isReading = true
      while (isOld && !unwanted.signal.aborted) {
        isOld = false
        hasFailed = false
        try {
          const value = await read(roost, unwanted.signal)
          if (!unwanted.signal.aborted) setStored({ key, value })
        } catch (error) {
          hasFailed = true
          if (!(error instanceof Refusal)) console.error(error)
        }
      }
      isReading = false
    }
    void load()
    const end = roost.subscribe((change) => {
      const isBack = hasFailed && change.is === 'connection' && change.state.is === 'online'
      if (isBack || concerns(change)) void load()
    })
    return () => {
      unwanted.abort()
      end()
    }
    // `key` stands for what `read` and `concerns` depend on.
  }, [roost, key])
  return stored?.key === key ? stored.value : undefined
}

export const useChats = (): ChatEntry[] | undefined => useStored('chats', (roost) => roost.chats())

export function useChat(id: string): ChatEntry | undefined {
  return useStored(id, (roost) => roost.chat(id), isAbout(id))
}

export function useMessage(chat: string, order: number): MessageEntry | undefined {
  const message = useStored(`${chat} ${order}`, async (roost) => (await roost.messagesFrom(chat, order, 1))[0], isAbout(chat))
  return message?.order === order ? message : undefined
}

/** The members of a group, as the server names them. A person, and a group that this user has left, have none. */
export function useMembers(chat: string): { user: string; role: GroupRole }[] | undefined {
  const read = async (roost: Roost) =>
    isGroup(chat) && !(await roost.chat(chat)).hasLeft ? (await roost.accounts.getGroup({ group: chat })).members : []
  return useStored(chat, read, isAbout(chat))
}

/** The last messages before the one with the order `before`. While others are read, those before stay. */
export function useMessages(chat: string, limit: number, before: number): MessageEntry[] | undefined {
  const key = `${chat} ${limit} ${before}`
  const [last, setLast] = useState<{ chat: string; messages: MessageEntry[] }>()
  const messages = useStored(key, (roost) => roost.messages(chat, limit, before), isAbout(chat))
  useEffect(() => {
    if (messages) setLast({ chat, messages })
  }, [chat, messages])
  return messages ?? (last?.chat === chat ? last.messages : undefined)
}

/**
 * Lists the groups of the account on a device that has just signed in. If the server does not answer, each one appears with its next message.
 * A group that is new to this device is a message request.
 */
export async function addGroups(roost: Roost): Promise<void> {
  // Read first, so that a group that the user joins meanwhile does not count as left.
  const known = new Set((await roost.chats()).filter(({ id, hasLeft }) => isGroup(id) && !hasLeft).map(({ id }) => id))
  const joined = new Set((await roost.accounts.listGroups({})).groups.map(({ group }) => group))
  for (const id of known) if (!joined.has(id)) await roost.change(id, { hasLeft: true })
  for (const group of joined) {
    // The element logs in at every page load, and must not query each group every time.
    if (IS_ELEMENT && known.has(group)) continue
    const { onlyAdminsPost } = await roost.accounts.getGroup({ group })
    const { last, isAsking } = await roost.chat(group)
    roost.refresh(group)
    const isUnknown = needsConsent(group) && last === undefined && isAsking === undefined
    await roost.change(group, { hasLeft: false, onlyAdminsPost, ...(isUnknown && { isAsking: true }) })
  }
}

export const isAbout =
  (chat: string) =>
  (change: Change): boolean =>
    change.is === 'changed' && change.chats.includes(chat)

/** Blocks or unblocks a person. Declining a message request archives its chat, so unblocking brings it back. */
export async function setBlocked(roost: Roost, user: string, isBlocked: boolean): Promise<void> {
  await roost.setBlocked(user, isBlocked)
  if (!isBlocked && (await roost.chat(user)).isArchived) await roost.change(user, { isArchived: false })
}

/** Who is writing in which chat. It ends by itself, because the end may be lost. */
export function useTyping(): ReadonlyMap<string, string> {
  const roost = useRoost()
  const [typing, setTyping] = useState(new Map<string, string>())
  useEffect(() => {
    const timers = new Map<string, ReturnType<typeof setTimeout>>()
    const stop = (chat: string): void => setTyping((before) => new Map([...before].filter(([id]) => id !== chat)))
    const end = roost.subscribe((change) => {
      if (change.is === 'changed') change.chats.forEach(stop)
      if (change.is !== 'typing') return
      const { chat, by, isTyping } = change
      clearTimeout(timers.get(chat))
      if (!isTyping) return stop(chat)
      setTyping((before) => new Map(before).set(chat, by))
      timers.set(chat, setTimeout(() => stop(chat), TYPING_MS))
    })
    return () => {
      end()
      timers.forEach(clearTimeout)
    }
  }, [roost])
  return typing
}

const TYPING_MS = 8_000
