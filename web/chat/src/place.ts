/** Where the person is in the app. It is the address behind `#`, so that the back button works and a reload stays there. */

import { useSyncExternalStore } from 'react'
import { isGroup } from 'roost-client'

export type Place =
  | { is: 'chats'; isArchive: boolean }
  /** `at` is the order of a message that the person looks for. */
  | { is: 'chat'; chat: string; at?: number }
  | { is: 'about'; chat: string }
  | { is: 'room'; room: Room }
  | { is: 'signIn' }
  | { is: 'forward' | 'readers' | 'picture'; chat: string; order: number }
  | { is: 'join'; group: string; code: string; name: string }

const ROOMS = ['new', 'group', 'settings', 'devices', 'link', 'lock', 'blocked', 'delete'] as const

export type Room = (typeof ROOMS)[number]

export const chatAddress = (chat: string, at?: number): string => `#chat/${encodeURIComponent(chat)}${at === undefined ? '' : `/${at}`}`
export const aboutAddress = (chat: string): string => `#about/${encodeURIComponent(chat)}`
export const forwardAddress = (chat: string, order: number): string => `#forward/${encodeURIComponent(chat)}/${order}`
export const readersAddress = (chat: string, order: number): string => `#readers/${encodeURIComponent(chat)}/${order}`
export const pictureAddress = (chat: string, order: number): string => `#picture/${encodeURIComponent(chat)}/${order}`
export const joinAddress = (group: string, code: string, name: string): string => `#join/${group}/${code}/${encodeURIComponent(name).replace(/[.!'()*~]/g, (sign) => `%${sign.charCodeAt(0).toString(16)}`)}`
export const SIGN_IN_ADDRESS = '#sign-in'
export const roomAddress = (room: Room): string => `#${room}`

/** What the camera of a new device opens. The part behind # stays in the browser. */
export const linkAddress = (user: string, code: string): string => `${location.origin}${location.pathname}#add/${user}/${code}`

/** The number and code of such an address, if this page was opened with one. */
export function linkOffered(): { user: string; code: string } | undefined {
  const [kind, user, code] = location.hash.slice(1).split('/').map(decoded)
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

/** Shows a message, also if the address names it already and the user has scrolled away. */
export function goToMessage(chat: string, order?: number): void {
  const address = chatAddress(chat, order)
  if (address !== (IS_ELEMENT ? inner : location.hash)) return go(address)
  goInstead(chatAddress(chat))
  setTimeout(() => goInstead(address), 50)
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

/** A link may be cut off in the middle of an escape. */
function decoded(part: string): string {
  try {
    return decodeURIComponent(part)
  } catch {
    return ''
  }
}

/** Anybody can send a link, so other text must not become the title of a chat. */
const CHAT_ID = /^(\+\d{7,15}|~?[a-z][a-z0-9._-]{0,63})$/

function placeOf(hash: string): Place {
  const [kind = '', first = '', second = '', third = ''] = hash.slice(1).split('/').map(decoded)
  const isChat = CHAT_ID.test(first)
  if (kind === 'chat' && isChat) return { is: 'chat', chat: first, at: Number(second) || undefined }
  if (kind === 'about' && isChat) return { is: 'about', chat: first }
  if ((kind === 'forward' || kind === 'readers' || kind === 'picture') && isChat && /^\d+$/.test(second)) return { is: kind, chat: first, order: Number(second) }
  if (kind === 'join' && isChat && isGroup(first)) return { is: 'join', group: first, code: second, name: third.slice(0, 128) }
  if (kind === 'sign-in' || kind === 'add') return { is: 'signIn' }
  const room = ROOMS.find((room) => room === kind)
  return room ? { is: 'room', room } : { is: 'chats', isArchive: kind === 'archive' }
}
