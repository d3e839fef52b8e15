/** Where the person is in the app. It is the address behind `#`, so that the back button works and a reload stays there. */

import { useSyncExternalStore } from 'react'

export type Place =
  | { is: 'chats'; isArchive: boolean }
  /** `at` is the order of a message that the person looks for. */
  | { is: 'chat'; chat: string; at?: number }
  | { is: 'about'; chat: string }
  | { is: 'room'; room: Room }
  | { is: 'forward' | 'readers'; chat: string; order: number }
  | { is: 'join'; group: string; code: string }

const ROOMS = ['new', 'group', 'settings', 'devices', 'link', 'lock', 'blocked', 'delete'] as const

export type Room = (typeof ROOMS)[number]

export const chatAddress = (chat: string, at?: number): string => `#chat/${encodeURIComponent(chat)}${at === undefined ? '' : `/${at}`}`
export const aboutAddress = (chat: string): string => `#about/${encodeURIComponent(chat)}`
export const forwardAddress = (chat: string, order: number): string => `#forward/${encodeURIComponent(chat)}/${order}`
export const readersAddress = (chat: string, order: number): string => `#readers/${encodeURIComponent(chat)}/${order}`
export const roomAddress = (room: Room): string => `#${room}`

/** What the camera of a new device opens. The part behind # stays in the browser. */
export const linkAddress = (user: string, code: string): string => `${location.origin}${location.pathname}#add/${user}/${code}`

/** The number and code of such an address, if this page was opened with one. */
export function linkOffered(): { user: string; code: string } | undefined {
  const [kind, user, code] = location.hash.slice(1).split('/')
  return kind === 'add' && user && code ? { user, code } : undefined
}

/** The element leaves the address of its page alone, and keeps its place here. */
let inner = '#'
const listeners = new Set<() => void>()

export function go(address: string): void {
  if (IS_ELEMENT) {
    inner = address
    for (const listener of listeners) listener()
  } else location.hash = address
}

/** Leaves a place that the back button should not show again, such as a form that is sent. */
export function goInstead(address: string): void {
  if (IS_ELEMENT) go(address)
  else location.replace(address)
}

/** Goes back like the browser's button if the person came from `address`, so that the two buttons do not undo each other. */
export function goBack(address: string): void {
  if (IS_ELEMENT) return go(address)
  const before = globalThis.navigation?.entries()[(navigation.currentEntry?.index ?? 0) - 1]?.url
  if (before && (new URL(before).hash || '#') === address) history.back()
  else goInstead(address)
}

export function usePlace(): Place {
  const hash = useSyncExternalStore(IS_ELEMENT ? listenInside : listen, () => (IS_ELEMENT ? inner : location.hash))
  return placeOf(hash)
}

function listen(tell: () => void): () => void {
  addEventListener('hashchange', tell)
  return () => removeEventListener('hashchange', tell)
}

function listenInside(tell: () => void): () => void {
  listeners.add(tell)
  return () => listeners.delete(tell)
}

function placeOf(hash: string): Place {
  const [kind = '', first = '', second = ''] = hash.slice(1).split('/').map(decodeURIComponent)
  if (kind === 'chat' && first) return { is: 'chat', chat: first, at: Number(second) || undefined }
  if (kind === 'about' && first) return { is: 'about', chat: first }
  if ((kind === 'forward' || kind === 'readers') && first) return { is: kind, chat: first, order: Number(second) }
  if (kind === 'join' && first) return { is: 'join', group: first, code: second }
  const room = ROOMS.find((room) => room === kind)
  return room ? { is: 'room', room } : { is: 'chats', isArchive: kind === 'archive' }
}
