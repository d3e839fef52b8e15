/**
 * Notifications, which mirror what is unread. Tabs keep them up to date, and so does the service
 * worker in push_worker.ts when no tab is open.
 */

import {
  type ChatNotification,
  type Encryption,
  getCallEntry,
  type Message,
  type Roost,
} from 'roost-sdk-js'
import { baseUrl } from './base_url'
import { previewText } from './excerpt'
import { isExposed } from './exposure'
import { strings } from './i18n'
import { storageKey, withStorage } from './web_storage'

/** Data attached to a chat's notification. */
export interface NotificationData {
  chat: string
}

/** Time in which another device that is online can mark a message as read before this one alerts. */
const OTHER_DEVICE_DELAY_MS = 3_000

/** Returns how long to wait before alerting the user of a new message. */
export const alertDelayMs = (roost: Roost): number =>
  roost.isOnline(roost.account?.user ?? '') ? OTHER_DEVICE_DELAY_MS : 0

/** Whether an incoming message is a call that rings. */
export function isRinging({ content }: Message): boolean {
  const call = getCallEntry(content)
  return call !== undefined && !call.outcome
}

const hasCall = ({ messages }: ChatNotification): boolean =>
  messages.some(({ message }) => isRinging(message))

/**
 * The push worker's scope. It contains no pages, so the worker is not involved in loading the app.
 */
const SCOPE = 'push/'
/**
 * `localStorage` key for the device and endpoint last registered with the server, so that the
 * server is contacted only when they change.
 */
const pushTargetKey = (): string => storageKey('push')

/**
 * Web Lock that serializes `reconcile` across tabs and workers. Chromium discards its record of a
 * notification if `getNotifications` runs during `showNotification`, and the app can then no
 * longer close it.
 */
const LOCK = 'roost-notifications'

/**
 * Makes the visible notifications match `wanted`, and alerts the user of those that are `isNew`. The
 * others are only updated if they are still visible, because the user has already seen them.
 *
 * @param isRequired Shows a notification in any case, as browsers demand after a push message.
 */
export async function reconcile(
  registration: ServiceWorkerRegistration,
  wanted: ChatNotification[],
  roost?: Roost,
  isRequired = false,
): Promise<void> {
  await navigator.locks.request(LOCK, async () => {
    const visible = await registration.getNotifications()
    for (const notification of visible)
      if (!wanted.some(({ chat }) => chat === notification.tag)) notification.close()
    const show = (title: string, options: NotificationOptions & { renotify?: boolean }) =>
      registration.showNotification(title, { icon: 'icon.svg', ...options })
    let isOwed = isRequired && !wanted.some(({ isNew }) => isNew)
    for (const notification of wanted.toReversed()) {
      const { chat, isNew } = notification
      const { title, body } = describe(
        notification,
        (await roost?.getChat(chat))?.encryption ?? 'off',
      )
      const current = visible.find(({ tag }) => tag === chat)
      const isOutdated = current && (isOwed || current.title !== title || current.body !== body)
      if (!isNew && !isOutdated) continue
      const data: NotificationData = { chat }
      await show(title, {
        body,
        tag: chat,
        data,
        renotify: isNew,
        silent: !isNew,
        requireInteraction: hasCall(notification),
      })
      isOwed = false
    }
    if (isOwed) await show('Roost', { body: strings.newMessages, silent: true })
  })
}

function describe(
  notification: ChatNotification,
  encryption: Encryption,
): { title: string; body: string } {
  const { title, isGroup, messages } = notification
  // Anyone can give a group any name, so always show the author. A collapsed notification shows only
  // its first lines, so the newest message comes first.
  const lines = messages.map(
    ({ authorName, message }) =>
      (isExposed(message, encryption) ? `${strings.encryptionOff}: ` : '') +
      (isGroup ? `${authorName}: ` : '') +
      previewText(message.content, true),
  )
  return { title, body: lines.reverse().join('\n') }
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
  // Do not alert the user of what is already unread.
  await roost.takeNotifications()
  await subscribe(roost)
  return true
}

export async function disableNotifications(roost: Roost): Promise<void> {
  await resetNotifications()
  await roost.setPushTarget('disabled', '')
}

/** Closes all notifications and unregisters the worker, which also ends its push subscription. */
export async function resetNotifications(): Promise<void> {
  withStorage('localStorage', (storage) => storage.removeItem(pushTargetKey()))
  const registration = await getPushRegistration()
  if (!registration) return
  await reconcile(registration, [])
  await registration.unregister()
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
  await roost.setPushTarget('web', subscription.endpoint)
  localStorage.setItem(pushTargetKey(), target)
}

/** Keeps the notifications up to date. New messages alert only while this tab is hidden. */
export function mirrorUnread(roost: Roost): void {
  navigator.serviceWorker?.addEventListener(
    'message',
    ({ data }: MessageEvent<{ navigateTo?: string }>) => {
      if (data.navigateTo !== undefined) location.hash = data.navigateTo
    },
  )
  areNotificationsEnabled()
    .then(async (isEnabled) => isEnabled && (await subscribe(roost)))
    .catch(console.warn)
  /** The chats with new messages, and when to alert of them if they are still unread by then. */
  let dueAtMs = new Map<string, number>()
  let timer: ReturnType<typeof setTimeout> | undefined
  const update = async (): Promise<void> => {
    const registration = (await areNotificationsEnabled()) && (await getPushRegistration())
    if (!registration || !roost.account) return
    const { notifications } = await roost.takeNotifications()
    const nowMs = performance.now()
    const waiting = new Map<string, number>()
    const wanted = notifications.map((notification) => {
      const { chat, isNew } = notification
      const delayMs = hasCall(notification) ? 0 : alertDelayMs(roost)
      const dueMs = dueAtMs.get(chat) ?? (isNew ? nowMs + delayMs : undefined)
      if (dueMs !== undefined && dueMs > nowMs) waiting.set(chat, dueMs)
      return { ...notification, isNew: dueMs !== undefined && dueMs <= nowMs && document.hidden }
    })
    dueAtMs = waiting
    clearTimeout(timer)
    if (waiting.size > 0) timer = setTimeout(schedule, Math.min(...waiting.values()) - nowMs)
    await reconcile(registration, wanted, roost)
  }
  // Updates run one at a time, and all changes during one cause a single further update.
  let queue = Promise.resolve()
  let isQueued = false
  function schedule(): void {
    if (isQueued) return
    isQueued = true
    queue = queue
      .then(() => {
        isQueued = false
        return update()
      })
      .catch(console.warn)
  }
  // A device that is removed loses its notifications.
  roost.subscribe(({ type }) => ['changed', 'reload', 'connection'].includes(type) && schedule())
  schedule()
}
