/** Notifications: from a hidden page, and from the service worker in push.ts while no page is open. */

import { type ChatEntry, isGroup, PushService, type Roost } from 'roost-client'
import { previewText } from './excerpt'
import { homeUrl, storageName } from './home'
import { nameOf } from './names'
import { words } from './words'

/** What a click on a notification needs. */
export interface NoticeData {
  chat: string
  /** The order of the message that is shown. */
  order: number
  /** Its text at that time. */
  text: string
}

/** The worker's scope has no pages, so that it has no part in loading the app. */
const SCOPE = 'push/'
/** Where the device and the address are that the server knows, so that it is told only of new ones. */
const knownKey = (): string => storageName('roost-push')

/** Shows the last message of a chat. A newer one takes its place. */
export async function notify(registration: ServiceWorkerRegistration, roost: Roost, chat: ChatEntry): Promise<void> {
  const { id, person, lastMessage, isMuted } = chat
  if (!lastMessage || lastMessage.isMine || isMuted) return
  const body = previewText(lastMessage.content)
  const data: NoticeData = { chat: id, order: lastMessage.order, text: body }
  if (!body) return
  // Anybody can give a group any name.
  const author = isGroup(id) ? `${nameOf(lastMessage.author, (await roost.chat(lastMessage.author)).person)}: ` : ''
  const title = isGroup(id) && chat.isAsking ? `${words.request}: ${nameOf(id, person)}` : nameOf(id, person)
  await registration.showNotification(title, { body: author + body, tag: id, data, icon: 'icon.svg' })
}

/** Closes the notifications whose message was deleted or edited. */
export async function closeOutdated(registration: ServiceWorkerRegistration, roost: Roost): Promise<void> {
  for (const shown of await registration.getNotifications()) {
    const data = shown.data as NoticeData | null
    const [message] = data ? await roost.messagesFrom(data.chat, data.order, 1) : []
    if (data && (message?.order !== data.order || previewText(message.content) !== data.text)) shown.close()
  }
}

const registered = async (): Promise<ServiceWorkerRegistration | undefined> => {
  if (IS_ELEMENT) return undefined
  const registration = await navigator.serviceWorker?.getRegistration(SCOPE)
  return registration?.scope === `${homeUrl()}${SCOPE}` ? registration : undefined
}

export async function areOn(): Promise<boolean> {
  return typeof Notification !== 'undefined' && Notification.permission === 'granted' && (await registered()) !== undefined
}

/** Whether the nodes can wake this browser. Otherwise, notifications come while a page is open. */
export const comeAlways = (): boolean => localStorage.getItem(knownKey()) !== null

/** Asks the person, and then the browser's push service. Returns false if the person does not want it. */
export async function turnOn(roost: Roost): Promise<boolean> {
  if ((await Notification.requestPermission()) !== 'granted') return false
  await navigator.serviceWorker.register('push.js', { scope: SCOPE })
  await subscribe(roost)
  return true
}

export async function turnOff(roost: Roost): Promise<void> {
  await forgetNotifications()
  await roost.accounts.setPushTarget({})
}

/** Removes the notifications that are shown, and the worker with its subscription. */
export async function forgetNotifications(): Promise<void> {
  localStorage.removeItem(knownKey())
  await closeNotifications()
  await (await registered())?.unregister()
}

/** Closes the notification of a chat, or all of them. */
export async function closeNotifications(chat?: string): Promise<void> {
  for (const shown of (await (await registered())?.getNotifications({ tag: chat })) ?? []) shown.close()
}

/** Lets the nodes wake this browser, if they can. */
async function subscribe(roost: Roost): Promise<void> {
  const registration = await registered()
  const { push_key: applicationServerKey } = (await (await fetch('chat.json')).json()) as { push_key?: string }
  if (!registration || !applicationServerKey) return
  const subscription = await registration.pushManager.subscribe({ userVisibleOnly: true, applicationServerKey })
  const known = `${roost.account?.user}/${roost.account?.device} ${subscription.endpoint}`
  if (localStorage.getItem(knownKey()) === known) return
  await roost.accounts.setPushTarget({ service: PushService.WEB, token: subscription.endpoint })
  localStorage.setItem(knownKey(), known)
}

/** Shows new messages while this page is hidden. */
export function showWhileHidden(roost: Roost): void {
  const shown = new Map<string, number>()
  navigator.serviceWorker?.addEventListener('message', ({ data }: MessageEvent<{ go?: string }>) => {
    if (data.go !== undefined) location.hash = data.go
  })
  void areOn()
    .then(async (areOn) => areOn && (await subscribe(roost)))
    .catch(console.warn)
  roost.subscribe(async (change) => {
    if (change.is !== 'changed') return
    const registration = (await areOn()) ? await registered() : undefined
    if (registration) await closeOutdated(registration, roost)
    if (!registration || !document.hidden) return
    for (const id of change.chats) {
      const chat = await roost.chat(id)
      if (chat.unread === 0 || shown.get(id) === chat.last) continue
      shown.set(id, chat.last ?? 0)
      await notify(registration, roost, chat)
    }
  })
}
