/**
 * The service worker of push messages, which have no content. It gets the messages while no page is open, stores them like a page, and
 * shows what came. A page that opens meanwhile takes the session over.
 */

import { open, type Roost } from 'roost-client'
import { homeUrl, storageName } from './home'
import { closeOutdated, type NoticeData, notify } from './notices'
import { chatAddress } from './place'
import { words } from './words'

/** How long it may take, and how long nothing more may come until all is there. Browsers want to see a notification soon. */
const ENDS_AFTER_MS = 10_000
const QUIET_MS = 700

interface Pushed {
  waitUntil: (work: Promise<unknown>) => void
}
interface Clicked extends Pushed {
  notification: Notification
}
interface Worker {
  registration: ServiceWorkerRegistration
  clients: {
    matchAll: (options: object) => Promise<{ url: string; focus: () => Promise<unknown>; postMessage: (data: unknown) => void }[]>
    openWindow: (address: string) => Promise<unknown>
  }
  addEventListener(type: 'push', listener: (event: Pushed) => void): void
  addEventListener(type: 'notificationclick', listener: (event: Clicked) => void): void
}

const worker = globalThis as unknown as Worker

worker.addEventListener('push', (event) => event.waitUntil(take()))

async function take(): Promise<void> {
  const roost = await open({ name: storageName('roost'), home: homeUrl() })
  try {
    await arrived(roost)
    await closeOutdated(worker.registration, roost)
    const fresh = (await roost.chats()).filter(({ unread, isMuted }) => unread > 0 && !isMuted)
    await Promise.all(fresh.map((chat) => notify(worker.registration, roost, chat)))
    // The browser shows a notice of its own if there is none.
    if (fresh.length === 0) await worker.registration.showNotification('Roost', { body: words.newMessages, tag: 'new', icon: 'icon.svg' })
  } finally {
    roost.close()
  }
}

/** Waits until messages have come and no more follow. */
function arrived(roost: Roost): Promise<void> {
  return new Promise((resolve) => {
    let quiet: ReturnType<typeof setTimeout> | undefined
    const end = roost.subscribe(async (change) => {
      // Names and ticks are changes, too.
      if (change.is !== 'changed' || !(await roost.chats()).some(({ unread }) => unread > 0)) return
      clearTimeout(quiet)
      quiet = setTimeout(done, QUIET_MS)
    })
    const late = setTimeout(done, ENDS_AFTER_MS)
    function done(): void {
      clearTimeout(late)
      end()
      resolve()
    }
  })
}

worker.addEventListener('notificationclick', (event) => {
  const { notification } = event
  notification.close()
  const chat = (notification.data as NoticeData | null)?.chat
  const address = chat ? chatAddress(chat) : '#'
  const show = async (): Promise<void> => {
    const pages = await worker.clients.matchAll({ type: 'window', includeUncontrolled: true })
    const page = pages.find(({ url }) => url.startsWith(homeUrl()))
    if (!page) return void (await worker.clients.openWindow(`${homeUrl()}${address}`))
    page.postMessage({ go: address })
    await page.focus()
  }
  event.waitUntil(show())
})
