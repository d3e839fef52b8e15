/**
 * Service worker for push messages, which carry no content. While no tab is open, it fetches and
 * stores new messages and shows notifications. A tab that opens in the meantime takes over the
 * session.
 */

import { open, type Roost } from 'roost-sdk-js'
import { baseUrl, storageName } from './base_url'
import { strings } from './i18n'
import { closeOutdated, type NotificationData, notify, show } from './notifications'
import { chatPath } from './routes'

/** Overall sync timeout. Browsers expect a notification soon after a push message. */
const SYNC_TIMEOUT_MS = 10_000
/** Idle time after which the sync is considered complete. */
const SYNC_IDLE_MS = 700

interface PushEvent {
  waitUntil: (promise: Promise<unknown>) => void
}
interface NotificationClickEvent extends PushEvent {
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
    type: 'notificationclick',
    listener: (event: NotificationClickEvent) => void,
  ): void
}

const worker = globalThis as unknown as WorkerScope

worker.addEventListener('push', (event) => event.waitUntil(handlePush()))

async function handlePush(): Promise<void> {
  const roost = await open({ name: storageName('roost'), seedNode: baseUrl() })
  try {
    await waitForMessages(roost)
    await closeOutdated(worker.registration, roost)
    const unreadChats = (await roost.getChats()).filter(
      ({ unread, isMuted }) => unread > 0 && !isMuted,
    )
    await Promise.all(unreadChats.map((chat) => notify(worker.registration, roost, chat)))
    // Always show a notification, because the browser would otherwise show a generic one.
    if (unreadChats.length === 0)
      await show(worker.registration, 'Roost', {
        body: strings.newMessages,
        tag: 'new',
        silent: true,
      })
  } finally {
    roost.close()
  }
}

/** Waits until messages have arrived and the connection has gone idle. */
function waitForMessages(roost: Roost): Promise<void> {
  return new Promise((resolve) => {
    let idleTimer: ReturnType<typeof setTimeout> | undefined
    const unsubscribe = roost.subscribe(async (event) => {
      // Check for unread messages, because profile and status updates also emit `changed`.
      if (event.type !== 'changed' || !(await roost.getChats()).some(({ unread }) => unread > 0))
        return
      clearTimeout(idleTimer)
      idleTimer = setTimeout(done, SYNC_IDLE_MS)
    })
    const deadline = setTimeout(done, SYNC_TIMEOUT_MS)
    function done(): void {
      clearTimeout(deadline)
      unsubscribe()
      resolve()
    }
  })
}

worker.addEventListener('notificationclick', (event) => {
  const { notification } = event
  notification.close()
  const chat = (notification.data as NotificationData | null)?.chat
  const url = chat ? chatPath(chat) : '#'
  const showChat = async (): Promise<void> => {
    const pages = await worker.clients.matchAll({ type: 'window', includeUncontrolled: true })
    const page = pages.find(({ url }) => url.startsWith(baseUrl()))
    if (!page) return void (await worker.clients.openWindow(`${baseUrl()}${url}`))
    page.postMessage({ navigateTo: url })
    await page.focus()
  }
  event.waitUntil(showChat())
})
