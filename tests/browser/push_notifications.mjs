// Tests that notifications mirror what is unread, while the app is hidden and while it is closed.
// Usage: push_notifications.mjs URL PHONE PHONE
//
// The push message is injected through DevTools instead of the browser vendor's push service.

import assert from 'node:assert/strict'
import { runTest, signUpAnnAndBob, TestUser } from './app_driver.mjs'

const [, , url] = process.argv
const { origin, pathname } = new URL(url)

/**
 * Waits for a silent or an audible notification, and returns the texts of all notifications. Polls
 * under the app's lock, because Chromium discards a notification that is shown during a poll.
 */
async function waitForNotification(page, { isSilent }) {
  const poll = async (isSilent) => {
    const registration = await navigator.serviceWorker.getRegistration('push/')
    const all = await navigator.locks.request('roost-notifications', () =>
      registration.getNotifications(),
    )
    const isShown = all.some(({ silent }) => Boolean(silent) === isSilent)
    return isShown && all.map(({ title, body }) => `${title}: ${body}`)
  }
  return (await page.waitForFunction(poll, { polling: 10 }, isSilent)).jsonValue()
}

/** A new message alerts, an edit does not, and a deletion closes the notification. */
async function hiddenTab(ann, bob) {
  await ann.page.evaluate(() => {
    location.hash = ''
    Object.defineProperty(document, 'hidden', { value: true })
    const show = ServiceWorkerRegistration.prototype.showNotification
    window.shown = []
    ServiceWorkerRegistration.prototype.showNotification = function (title, options) {
      window.shown.push([options.body, options.renotify])
      return show.call(this, title, options)
    }
  })
  const waitForCount = (count) => ann.until((count) => window.shown.length >= count, count)
  await bob.sendText('Lunch')
  await waitForCount(1)
  await bob.selectFromMenu('Lunch', 'Edit')
  await bob.sendText('?')
  await waitForCount(2)
  await bob.sendText('Hurry')
  await waitForCount(3)
  assert.deepEqual(await ann.page.evaluate(() => window.shown), [
    ['Lunch', true],
    ['Lunch?', false],
    ['Hurry\nLunch?', true],
  ])
  for (const text of ['Lunch?', 'Hurry']) {
    await bob.selectFromMenu(text, 'Delete')
    await bob.press('Delete for everyone')
  }
  await ann.until(async () => {
    const registration = await navigator.serviceWorker.getRegistration('push/')
    const list = () => registration.getNotifications()
    return (await navigator.locks.request('roost-notifications', list)).length === 0
  })
}

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  await bob.startChat(ann.phone)
  await bob.sendText('Are you there?')
  await ann.accept('Are you there?')
  await bob.waitForStatus('Are you there?', 'Read')

  const context = ann.page.browserContext()
  await context.overridePermissions(origin, ['notifications'])
  await ann.press('Settings and account')
  await ann.press('Notifications Off')
  await ann.waitForText('On')

  // All requests must stay under the app's base path, because a site's proxy forwards only those.
  const requestedUrls = await ann.page.evaluate(() =>
    performance.getEntriesByType('resource').map(({ name }) => name),
  )
  assert.deepEqual(
    requestedUrls.filter((name) => !new URL(name).pathname.startsWith(pathname)),
    [],
  )
  await ann.page.evaluate(() => navigator.serviceWorker.ready.then(() => {}))
  await hiddenTab(ann, bob)

  // Observe the notifications from another page of the same browser.
  const observer = await context.newPage()
  const session = await observer.createCDPSession()
  const registrationIds = new Map()
  session.on('ServiceWorker.workerRegistrationUpdated', ({ registrations }) => {
    for (const { scopeURL, registrationId } of registrations)
      registrationIds.set(scopeURL, registrationId)
  })
  await session.send('ServiceWorker.enable')
  await observer.goto(`${url}/icon.svg`)
  await ann.page.close()

  await bob.sendText('Then later')
  await bob.waitForStatus('Then later', 'Sent')
  const registrationId = registrationIds.get(`${url}/push/`)
  assert.ok(registrationId, [...registrationIds.keys()].join())
  await session.send('ServiceWorker.deliverPushMessage', { origin, registrationId, data: '' })
  await bob.waitForStatus('Then later', 'Delivered')
  assert.deepEqual(await waitForNotification(observer, { isSilent: false }), ['Bob: Then later'])

  // For a muted chat, only the notification that browsers require is shown, without a sound.
  const tab = await TestUser.launch('Ann', ann.phone, `${url}/`, undefined, context)
  await tab.page.locator('.chat-item').click({ button: 'right' })
  await tab.press('Mute')
  await tab.page.waitForSelector('.badge.muted')
  await tab.page.close()
  await bob.sendText('Muted')
  await bob.waitForStatus('Muted', 'Sent')
  await session.send('ServiceWorker.deliverPushMessage', { origin, registrationId, data: '' })
  await bob.waitForStatus('Muted', 'Delivered')
  assert.deepEqual(await waitForNotification(observer, { isSilent: true }), ['Roost: New messages'])
})
