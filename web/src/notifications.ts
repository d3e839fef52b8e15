/**
 * Notifications, shown by a hidden tab, or by the service worker in push_worker.ts when no tab is
 * open.
 */

import { type ChatView, isGroup, PushService, type Roost } from 'roost-sdk-js'
import { baseUrl, storageName } from './base_url'
import { displayName } from './display_names'
import { previewText } from './excerpt'
import { strings } from './i18n'

/** Data attached to a notification. */
export interface NotificationData {
  chat: string
  /** Sort key of the displayed message. */
  sortKey: number
  /** The message's text when the notification was shown. */
  text: string
}

/**
 * The push worker's scope. It contains no pages, so the worker is not involved in loading the app.
 */
const SCOPE = 'push/'
/**
 * `localStorage` key for the device and endpoint last registered with the server, so that the
 * server is contacted only when they change.
 */
const pushTargetKey = (): string => storageName('roost-push')

/**
 * Web Lock that serializes `show` and `list` across tabs and workers. Chromium discards its record
 * of a notification if `getNotifications` runs during `showNotification`, and the app can then no
 * longer close it.
 */
const LOCK = 'roost-notifications'

/** Shows a notification with the app's icon. */
export async function show(
  registration: ServiceWorkerRegistration,
  title: string,
  options: NotificationOptions,
): Promise<void> {
  await navigator.locks.request(LOCK, () =>
    registration.showNotification(title, { icon: 'icon.svg', ...options }),
  )
}

async function list(
  registration: ServiceWorkerRegistration,
  tag?: string,
): Promise<Notification[]> {
  return await navigator.locks.request(LOCK, () => registration.getNotifications({ tag }))
}

/** Shows a chat's last message, replacing any earlier notification for that chat. */
export async function notify(
  registration: ServiceWorkerRegistration,
  roost: Roost,
  chat: ChatView,
): Promise<void> {
  const { id, profile, lastMessage, isMuted } = chat
  if (!lastMessage || lastMessage.isOwn || lastMessage.isImported || isMuted) return
  const body = previewText(lastMessage.content)
  const data: NotificationData = { chat: id, sortKey: lastMessage.sortKey, text: body }
  if (!body) return
  // Anyone can give a group any name, so always show the author.
  const author = isGroup(id)
    ? `${displayName(lastMessage.author, (await roost.getChat(lastMessage.author)).profile)}: `
    : ''
  const title =
    isGroup(id) && chat.isMessageRequest
      ? `${strings.request}: ${displayName(id, profile)}`
      : displayName(id, profile)
  await show(registration, title, { body: author + body, tag: id, data })
}

/** Closes the notifications whose message was deleted or edited. */
export async function closeOutdated(
  registration: ServiceWorkerRegistration,
  roost: Roost,
): Promise<void> {
  for (const notification of await list(registration)) {
    const data = notification.data as NotificationData | null
    const [message] = data ? await roost.getMessagesFrom(data.chat, data.sortKey, 1) : []
    if (data && (message?.sortKey !== data.sortKey || previewText(message.content) !== data.text))
      notification.close()
  }
}

const getPushRegistration = async (): Promise<ServiceWorkerRegistration | undefined> => {
  if (IS_EMBEDDED) return undefined
  const registration = await navigator.serviceWorker?.getRegistration(SCOPE)
  return registration?.scope === `${baseUrl()}${SCOPE}` ? registration : undefined
}

export async function areNotificationsEnabled(): Promise<boolean> {
  return (
    typeof Notification !== 'undefined' &&
    Notification.permission === 'granted' &&
    (await getPushRegistration()) !== undefined
  )
}

/**
 * Whether the server can push to this browser. If not, notifications appear only while a tab is
 * open.
 */
export const hasPushSubscription = (): boolean => localStorage.getItem(pushTargetKey()) !== null

/** Requests notification permission and subscribes to push. Returns false if the user declines. */
export async function enableNotifications(roost: Roost): Promise<boolean> {
  if ((await Notification.requestPermission()) !== 'granted') return false
  await navigator.serviceWorker.register('push.js', { scope: SCOPE })
  await subscribe(roost)
  return true
}

export async function disableNotifications(roost: Roost): Promise<void> {
  await resetNotifications()
  await roost.accounts.setPushTarget({})
}

/** Closes all notifications and unregisters the worker, which also ends its push subscription. */
export async function resetNotifications(): Promise<void> {
  localStorage.removeItem(pushTargetKey())
  await closeNotifications()
  await (await getPushRegistration())?.unregister()
}

/** Closes the notification for one chat, or all notifications. */
export async function closeNotifications(chat?: string): Promise<void> {
  const registration = await getPushRegistration()
  if (!registration) return
  for (const notification of await list(registration, chat)) notification.close()
}

const CONFIG_TIMEOUT_MS = 15_000

/** Subscribes to Web Push, if the server supports it. */
async function subscribe(roost: Roost): Promise<void> {
  const registration = await getPushRegistration()
  const response = await fetch('chat.json', { signal: AbortSignal.timeout(CONFIG_TIMEOUT_MS) })
  const { push_key: applicationServerKey } = (await response.json()) as { push_key?: string }
  if (!registration || !applicationServerKey) return
  const subscription = await registration.pushManager.subscribe({
    userVisibleOnly: true,
    applicationServerKey,
  })
  const target = `${roost.account?.user}/${roost.account?.device} ${subscription.endpoint}`
  if (localStorage.getItem(pushTargetKey()) === target) return
  await roost.accounts.setPushTarget({ service: PushService.WEB, token: subscription.endpoint })
  localStorage.setItem(pushTargetKey(), target)
}

/** Shows notifications for new messages while this tab is hidden. */
export function notifyWhileHidden(roost: Roost): void {
  const lastNotifiedSortKeys = new Map<string, number>()
  navigator.serviceWorker?.addEventListener(
    'message',
    ({ data }: MessageEvent<{ navigateTo?: string }>) => {
      if (data.navigateTo !== undefined) location.hash = data.navigateTo
    },
  )
  void areNotificationsEnabled()
    .then(async (isEnabled) => isEnabled && (await subscribe(roost)))
    .catch(console.warn)
  roost.subscribe(async (event) => {
    if (event.type !== 'changed') return
    const registration = (await areNotificationsEnabled()) ? await getPushRegistration() : undefined
    if (registration) await closeOutdated(registration, roost)
    if (!registration || !document.hidden) return
    for (const id of event.chats) {
      const chat = await roost.getChat(id)
      if (chat.unread === 0 || lastNotifiedSortKeys.get(id) === chat.lastSortKey) continue
      lastNotifiedSortKeys.set(id, chat.lastSortKey ?? 0)
      await notify(registration, roost, chat)
    }
  })
}
