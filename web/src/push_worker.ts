/**
 * Service worker for push messages, which carry no content. While no tab is open, it fetches and
 * stores new messages and shows notifications. A tab that opens in the meantime takes over the
 * session.
 */

import { open, type Roost } from 'roost-sdk-js'
import { Calls } from 'roost-sdk-js/calls'
import { baseUrl, storageName } from './base_url'
import { type NotificationData, reconcile } from './notifications'
import { chatPath } from './routes'

/** Overall sync timeout. Browsers expect a notification soon after a push message. */
const SYNC_TIMEOUT_MS = 10_000

interface PushEvent {
  waitUntil: (promise: Promise<unknown>) => void
}
interface NotificationEvent extends PushEvent {
  notification: Notification
}
interface WorkerScope {
  registration: ServiceWorkerRegistration
  clients: {
    matchAll: (
      options: object,
    ) => Promise<
      { url: string; focus: () => Promise<unknown>; postMessage: (data: unknown) => void }[]
    >
    openWindow: (url: string) => Promise<unknown>
  }
  addEventListener(type: 'push', listener: (event: PushEvent) => void): void
  addEventListener(
    type: 'notificationclick' | 'notificationclose',
    listener: (event: NotificationEvent) => void,
  ): void
}

const worker = globalThis as unknown as WorkerScope

async function withClient(fn: (roost: Roost) => Promise<void>): Promise<void> {
  const roost = await open({ name: storageName('roost'), seedNode: baseUrl() })
  await fn(roost).finally(() => roost.close())
}

worker.addEventListener('push', (event) => event.waitUntil(withClient(handlePush)))

async function handlePush(roost: Roost): Promise<void> {
  // This tells a caller that the device rings.
  const calls = new Calls(roost)
  // Even if the sync fails, the notifications must not outlive the chats.
  const result = await roost.syncNotifications(SYNC_TIMEOUT_MS).catch(console.warn)
  await reconcile(
    worker.registration,
    result?.notifications ?? [],
    roost,
    roost.account !== undefined,
  )
  if (!roost.account) await worker.registration.unregister()
  const isRinging = (): boolean => calls.current?.state === 'ringing'
  if (!isRinging()) return
  // No push follows when the call is answered elsewhere or missed, so stay until then.
  await new Promise<void>((resolve) => calls.subscribe(() => isRinging() || resolve()))
  const later = await roost.syncNotifications(SYNC_TIMEOUT_MS)
  await reconcile(worker.registration, later.notifications, roost)
}

const chatOf = ({ data }: Notification): string | undefined =>
  (data as NotificationData | null)?.chat

/** Keeps the messages of a notification that the user has closed out of the chat's next one. */
function dismiss(event: NotificationEvent): void {
  const chat = chatOf(event.notification)
  if (chat) event.waitUntil(withClient((roost) => roost.dismissNotification(chat)))
}

worker.addEventListener('notificationclose', dismiss)

worker.addEventListener('notificationclick', (event) => {
  event.notification.close()
  dismiss(event)
  const chat = chatOf(event.notification)
  const url = chat ? chatPath(chat) : '#'
  const showChat = async (): Promise<void> => {
    const pages = await worker.clients.matchAll({ type: 'window', includeUncontrolled: true })
    const page = pages.find(({ url }) => url.startsWith(baseUrl()))
    page?.postMessage({ navigateTo: url })
    await (page ? page.focus() : worker.clients.openWindow(`${baseUrl()}${url}`))
  }
  event.waitUntil(showChat())
})
