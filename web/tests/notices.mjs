// A message arrives while the chat is closed: notices.mjs URL PHONE PHONE
//
// The browser gets its push message from here instead of from its maker's service.

import assert from 'node:assert/strict'
import { annAndBob, play } from './people.mjs'

const [, , url] = process.argv
const { origin, pathname } = new URL(url)

/** The notifications that a browser shows. */
const shown = (page) =>
  page.evaluate(async () => {
    const registration = await navigator.serviceWorker.getRegistration('push/')
    return (await registration.getNotifications()).map(({ title, body }) => `${title}: ${body}`)
  })

await play(async () => {
  const [ann, bob] = await annAndBob()
  await bob.find(ann.phone)
  await bob.say('Are you there?')
  await ann.accept('Are you there?')
  await bob.ticks('Are you there?', 'Read')

  const context = ann.page.browserContext()
  await context.overridePermissions(origin, ['notifications'])
  await ann.press('Settings and account')
  await ann.press('Notifications Off')
  await ann.sees('On')

  // A site's proxy passes on only the requests below the chat's path.
  const requested = await ann.page.evaluate(() => performance.getEntriesByType('resource').map(({ name }) => name))
  assert.deepEqual(requested.filter((name) => !new URL(name).pathname.startsWith(pathname)), [])
  await ann.page.evaluate(() => navigator.serviceWorker.ready.then(() => {}))

  // Another page of the same browser, which is not the chat, sees the notifications.
  const witness = await context.newPage()
  const session = await witness.createCDPSession()
  const workers = new Map()
  session.on('ServiceWorker.workerRegistrationUpdated', ({ registrations }) => {
    for (const { scopeURL, registrationId } of registrations) workers.set(scopeURL, registrationId)
  })
  await session.send('ServiceWorker.enable')
  await witness.goto(`${url}/icon.svg`)
  await ann.page.close()

  await bob.say('Then later')
  await bob.ticks('Then later', 'Safe on the server')
  const registrationId = workers.get(`${url}/push/`)
  assert.ok(registrationId, [...workers.keys()].join())
  await session.send('ServiceWorker.deliverPushMessage', { origin, registrationId, data: '' })
  await bob.ticks('Then later', 'Delivered')
  const isNotified = async () => {
    const registration = await navigator.serviceWorker.getRegistration('push/')
    return (await registration.getNotifications()).length > 0
  }
  await witness.waitForFunction(isNotified, { polling: 100 })
  assert.deepEqual(await shown(witness), ['Bob: Then later'])
})
