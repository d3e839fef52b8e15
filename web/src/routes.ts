/** Routing. The route lives in the URL hash, so the back button and reloads work. */

import { useSyncExternalStore } from 'react'
import { isGroup } from 'roost-sdk-js'

export type Route =
  | { type: 'chats'; isArchive: boolean }
  /**
   * `focusId` is the local id of a message to scroll to, and `match` holds the start and end offsets
   * of a search match in its text.
   */
  | { type: 'chat'; chat: string; focusId?: number; match?: [number, number] }
  | { type: 'info'; chat: string }
  /** `digits` is the safety number in a scanned QR code. */
  | { type: 'verify'; chat: string; digits: string }
  | { type: 'panel'; panel: PanelName }
  | { type: 'signIn' }
  | { type: 'forward'; chat: string; localIds: number[] }
  | { type: 'receipts' | 'image'; chat: string; localId: number }
  | { type: 'report'; chat: string; localId?: number }
  | { type: 'join'; group: string; code: string; name: string }

const PANEL_NAMES = [
  'new',
  'contact',
  'group',
  'settings',
  'devices',
  'link',
  'history',
  'lock',
  'blocked',
  'delete',
] as const

export type PanelName = (typeof PANEL_NAMES)[number]

export const chatPath = (chat: string, focusId?: number): string =>
  `#chat/${encodeURIComponent(chat)}${focusId === undefined ? '' : `/${focusId}`}`
export const searchResultPath = (chat: string, localId: number, match: [number, number]): string =>
  `${chatPath(chat, localId)}/${match.join('-')}`
export const chatInfoPath = (chat: string): string => `#info/${encodeURIComponent(chat)}`
export const verifyPath = (chat: string): string => `#verify/${encodeURIComponent(chat)}`
export const forwardPath = (chat: string, localIds: number[]): string =>
  `#forward/${encodeURIComponent(chat)}/${localIds.join()}`
export const receiptsPath = (chat: string, localId: number): string =>
  `#receipts/${encodeURIComponent(chat)}/${localId}`
export const reportPath = (chat: string, localId?: number): string =>
  `#report/${encodeURIComponent(chat)}/${localId ?? ''}`
export const imagePath = (chat: string, localId: number): string =>
  `#image/${encodeURIComponent(chat)}/${localId}`
export const joinPath = (group: string, code: string, name: string): string =>
  `#join/${group}/${code}/${encodeURIComponent(name).replace(/[.!'()*~]/g, (character) => `%${character.charCodeAt(0).toString(16)}`)}`
export const SIGN_IN_PATH = '#sign-in'
export const panelPath = (panel: PanelName): string => `#${panel}`

/**
 * Returns the URL in the QR code for linking a device. The fragment is never sent to the server.
 */
export const deviceLinkUrl = (user: string, code: string, secret: string): string =>
  `${location.origin}${location.pathname}#add/${user}/${code}/${secret}`

/** Returns the user, code and link secret if this page was opened through a device link URL. */
export function parseDeviceLink(): { user: string; code: string; secret?: string } | undefined {
  const [name, user, code, secret] = location.hash.slice(1).split('/').map(safeDecode)
  return name === 'add' && user && code ? { user, code, secret } : undefined
}

/** The element keeps its route here, because it must not change the host page's URL. */
let elementHash = '#'
const listeners = new Set<() => void>()

export const currentPath = (): string => (IS_EMBEDDED ? elementHash : location.hash)

/** Returns the id of the open chat, if any. */
export function currentChat(): string | undefined {
  const route = parseRoute(currentPath())
  return 'chat' in route ? route.chat : undefined
}

export function navigate(path: string): void {
  if (IS_EMBEDDED) {
    elementHash = path
    for (const listener of listeners) listener()
  } else location.hash = path
}

/** Scrolls to a message, even if the route already points to it and the user has scrolled away. */
export function navigateToMessage(chat: string, localId?: number): void {
  const path = chatPath(chat, localId)
  if (path !== currentPath()) {
    navigate(path)
    return
  }
  replaceRoute(chatPath(chat))
  setTimeout(() => replaceRoute(path), 50)
}

/** Navigates without adding a history entry, for example after a form is submitted. */
export function replaceRoute(path: string): void {
  if (IS_EMBEDDED) navigate(path)
  else location.replace(path)
}

/**
 * Navigates back to `path`. If the user came from there, this goes back in the browser's history,
 * so that the app's and the browser's back buttons do not undo each other.
 */
export function navigateBack(path: string): void {
  if (IS_EMBEDDED) {
    navigate(path)
    return
  }
  const previousUrl =
    globalThis.navigation?.entries()[(navigation.currentEntry?.index ?? 0) - 1]?.url
  if (previousUrl && (new URL(previousUrl).hash || '#') === path) history.back()
  else replaceRoute(path)
}

export function useRoute(): Route {
  const hash = useSyncExternalStore(
    IS_EMBEDDED ? subscribeToElementHash : subscribeToHash,
    currentPath,
  )
  return parseRoute(hash)
}

function subscribeToHash(onChange: () => void): () => void {
  addEventListener('hashchange', onChange)
  return () => removeEventListener('hashchange', onChange)
}

function subscribeToElementHash(onChange: () => void): () => void {
  listeners.add(onChange)
  return () => listeners.delete(onChange)
}

/**
 * Decodes a URL component, or returns an empty string if it is malformed, for example because the
 * link was cut off in the middle of an escape sequence.
 */
function safeDecode(part: string): string {
  try {
    return decodeURIComponent(part)
  } catch {
    return ''
  }
}

/**
 * Valid chat ids. Ids from URLs are validated so that a crafted link cannot display arbitrary text
 * as a chat title.
 */
const CHAT_ID = /^(\+\d{7,15}|~?[a-z][a-z0-9._-]{0,63})$/

function parseRoute(hash: string): Route {
  const [name = '', first = '', second = '', third = ''] = hash.slice(1).split('/').map(safeDecode)
  const isChat = CHAT_ID.test(first)
  if (name === 'chat' && isChat) {
    const [start = 0, end = 0] = third.split('-').map(Number)
    const match: [number, number] | undefined = start < end ? [start, end] : undefined
    return { type: 'chat', chat: first, focusId: Number(second) || undefined, match }
  }
  if (name === 'info' && isChat) return { type: 'info', chat: first }
  if (name === 'verify' && isChat) return { type: name, chat: first, digits: second }
  if (name === 'forward' && isChat && /^\d+(,\d+)*$/.test(second))
    return { type: name, chat: first, localIds: second.split(',').map(Number) }
  if ((name === 'receipts' || name === 'image') && isChat && /^\d+$/.test(second))
    return { type: name, chat: first, localId: Number(second) }
  if (name === 'report' && isChat && (Number(second) || !isGroup(first)))
    return { type: name, chat: first, localId: Number(second) || undefined }
  if (name === 'join' && isChat && isGroup(first))
    return { type: 'join', group: first, code: second, name: third.slice(0, 128) }
  if (name === 'sign-in' || name === 'add') return { type: 'signIn' }
  const panel = PANEL_NAMES.find((panel) => panel === name)
  return panel ? { type: 'panel', panel } : { type: 'chats', isArchive: name === 'archive' }
}
