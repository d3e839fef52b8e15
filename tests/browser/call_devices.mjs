// Calls between two users with several tabs and devices.
//
//     node call_devices.mjs URL ANN BOB

import assert from 'node:assert/strict'
import { runTest, signUpAnnAndBob, TestUser } from './app_driver.mjs'
import {
  expectMedia,
  expectOnlyRelay,
  prepare,
  pressInCall,
  received,
  request,
  waitForCall,
  waitForEnd,
  waitForEntry,
  waitForNoCall,
} from './call_driver.mjs'

const [, , url] = process.argv

/** A hidden tab has no animation frames, which Puppeteer needs for a click. */
async function front(user) {
  await user.page.bringToFront()
  return user
}

async function all(users, step, ...values) {
  for (const user of users) await step(user, ...values)
}

async function strangerDoesNotRing(ann, bob) {
  await bob.startChat(ann.phone)
  await bob.press('Voice call')
  await ann.waitForText('Missed voice call')
  await waitForNoCall(ann)
  await waitForCall(bob, 'Calling…')
  await bob.review('call-calling')
  await pressInCall(bob, 'End call')
  await waitForEntry(bob, 'Voice call No answer')
  await ann.accept('Missed voice call')
}

async function allDevicesStop(bob, anns) {
  await bob.press('Voice call')
  await all(anns, waitForCall, 'Incoming voice call')
  await pressInCall(bob, 'End call')
  await all(anns, waitForNoCall)
  await all(anns, waitForEntry, 'Missed voice call')

  await bob.press('Voice call')
  await all(anns, waitForCall, 'Incoming voice call')
  await pressInCall(await front(anns[2]), 'Decline')
  await waitForEnd(bob, 'Call declined')
  await all(anns, waitForNoCall)
  await all([bob, ...anns], waitForEntry, 'Voice call Declined')
}

/** Ann accepts by keyboard in the tab that does not hold the connection, after fixing a permission. */
async function secondTabAccepts(bob, [leader, tab, laptop]) {
  await prepare(await front(tab), [])
  await bob.press('Voice call')
  await waitForCall(tab, 'Incoming voice call')
  await pressInCall(tab, 'Accept')
  await waitForCall(tab, 'Allow the microphone')
  await tab.review('call-denied')
  await prepare(tab, ['microphone'])
  // A space that was meant for the composer does nothing.
  for (const key of ['Space', 'Tab', 'Tab', 'Tab', 'Enter']) await tab.page.keyboard.press(key)
  await expectMedia([tab, bob], ['energy'])
  await waitForCall(leader, 'The call is in another tab')
  await waitForNoCall(laptop)
  await tab.review('call-voice')
  await bob.review('call-voice-phone')

  await pressInCall(tab, 'Turn on camera')
  await waitForCall(tab, 'allow the camera')
  await prepare(tab)
  await pressInCall(tab, 'Turn on camera')
  await expectMedia([bob])
  await bob.page.waitForSelector('.remote-video')
  await pressInCall(bob, 'Show chats')
  await bob.sendText('I can see you')
  await tab.waitForText('I can see you')
  await bob.waitForStatus('I can see you', 'Read')
  await bob.review('call-docked')
  await pressInCall(tab, 'Turn off camera')
  await bob.page.waitForSelector('.remote-video', { hidden: true })
  const isCameraOn = () =>
    window.tracks.some((it) => it.kind === 'video' && it.readyState === 'live')
  assert.equal(await tab.page.evaluate(isCameraOn), false)
}

async function muteSilences(bob, tab) {
  await pressInCall(tab, 'Mute')
  await waitForCall(bob, 'Their microphone is off')
  // The fake microphones beep in step, so Bob's serves as a clock.
  await expectMedia([tab], ['energy'])
  const before = await received(bob)
  for (let beep = 0; beep < 3; beep++) await expectMedia([tab], ['energy'])
  assert.ok((await received(bob)).energy - before.energy < 0.001)
  await pressInCall(tab, 'Unmute')
  await expectMedia([bob], ['energy'])
}

/** The relay forgets the call's path, as after a change of network. The leader tab closes too. */
async function callReconnects(bob, [leader, tab]) {
  const ufrag = () => /a=ice-ufrag:(\S+)/.exec(window.connections.at(-1).remoteDescription.sdp)[1]
  const before = await tab.page.evaluate(ufrag)
  await request('restart the relay', 'restarted')
  await leader.page.close()
  // The caller may get the restart before noticing anything.
  await waitForCall(tab, 'Reconnecting…')
  await tab.until(`(${ufrag})() !== ${JSON.stringify(before)}`)
  await expectMedia([bob, tab], ['energy'])
}

async function reloadEndsTheCall(bob, tab, laptop) {
  tab.page.once('dialog', (dialog) => dialog.accept())
  await tab.page.reload()
  await waitForEnd(bob)
  await all([bob, tab, laptop], waitForEntry, 'Voice call \\d:\\d\\d')
  await waitForNoCall(tab)
  await prepare(tab)
  await laptop.review('call-entries')
}

async function simultaneousCallsConnect(bob, tab) {
  await all([bob, tab], waitForNoCall)
  // Hold both invitations back until both users have called.
  const hold = () => {
    const { send } = WebSocket.prototype
    const held = []
    WebSocket.prototype.send = function (data) {
      held.push(() => send.call(this, data))
    }
    window.release = () => {
      WebSocket.prototype.send = send
      for (const flush of held) flush()
    }
  }
  for (const user of [bob, tab]) await user.page.evaluate(hold)
  await bob.press('Video call')
  await tab.press('Voice call')
  await all([bob, tab], waitForCall, 'Calling…')
  for (const user of [bob, tab]) await user.page.evaluate(() => window.release())
  await expectMedia([tab])
  await expectMedia([bob], ['energy'])
  assert.deepEqual(await tab.page.evaluate(() => window.tracks.map(({ kind }) => kind)), ['audio'])
  await pressInCall(tab, 'End call')
  await all([bob, tab], waitForEnd)
}

/** The camera is never on without a call that the user can end, and a double click is one click. */
async function slowServerDoesNotHideTheCall(bob, tab) {
  await all([bob, tab], waitForNoCall)
  await bob.page.evaluate(() => {
    const { fetch } = window
    window.fetch = (url, init) =>
      url.startsWith(window.deadNode) && url.endsWith('GetCallServers')
        ? new Promise(() => {})
        : fetch(url, init)
    window.deadNode = 'http'
  })
  await bob.page.locator('[aria-label="Video call"]').click({ count: 2 })
  await waitForCall(bob, 'Ringing…')
  await tab.page.locator('.call [aria-label="Without video"]').click({ count: 2, delay: 100 })
  await waitForCall(bob, 'Connecting…')
  await bob.page.evaluate(() => (window.deadNode = location.origin))
  await expectMedia([tab])
  assert.equal(await bob.page.$('.alert'), null)
  await pressInCall(tab, 'End call')
  await all([bob, tab], waitForEnd)
}

/** Ann hides her address only once it rings, and her session dies silently, as if its node hung. */
async function callerLosesHerSession(bob, tab) {
  await all([bob, tab], waitForNoCall)
  await tab.page.evaluate(() => {
    const { send } = WebSocket.prototype
    WebSocket.prototype.send = function (data) {
      window.socket = this
      if (this.onmessage) send.call(this, data)
    }
  })
  await tab.press('Voice call')
  await waitForCall(tab, 'Ringing…')
  await tab.press('Settings and account')
  await tab.page.locator('::-p-text(Always relay calls)').click()
  await tab.press('Back')
  await tab.page.evaluate(() => (window.socket.onmessage = null))
  await pressInCall(bob, 'Accept')
  await expectMedia([bob, tab], ['energy'])
  await expectOnlyRelay(bob)
  await tab.page.locator('.call [aria-label="Mute"]').click({ count: 2 })
  await expectMedia([bob], ['energy'])
  await pressInCall(tab, 'End call')
  await all([bob, tab], waitForEnd)
}

async function signingOutStopsTheRinging(bob, laptop) {
  await waitForNoCall(bob)
  await laptop.press('Voice call')
  await waitForCall(bob, 'Incoming voice call')
  await laptop.press('Settings and account')
  await laptop.press('Sign out')
  await laptop.page.locator('dialog.modal .danger').click()
  await waitForNoCall(bob)
}

/** With the app closed, a push shows the call, and the notification follows it to its end. */
async function pushRings(bob, tab) {
  const { origin } = new URL(url)
  await prepare(tab, ['notifications'])
  await tab.press('Settings and account')
  await tab.press('Notifications Off')
  await tab.waitForText('Only while')
  const observer = await tab.page.browserContext().newPage()
  const session = await observer.createCDPSession()
  const registrationId = new Promise((resolve) =>
    session.on('ServiceWorker.workerRegistrationUpdated', ({ registrations }) => {
      const push = registrations.find(({ scopeURL }) => scopeURL.endsWith('/push/'))
      if (push) resolve(push.registrationId)
    }),
  )
  await session.send('ServiceWorker.enable')
  await observer.goto(`${url}/icon.svg`)
  await tab.page.close()
  const isShown = async (text) => {
    const registration = await navigator.serviceWorker.getRegistration('push/')
    const list = () => registration.getNotifications()
    const shown = await navigator.locks.request('roost-notifications', list)
    return shown.some(({ body }) => body.startsWith(text))
  }
  await bob.press('Video call')
  await waitForCall(bob, 'Calling…')
  const push = { origin, registrationId: await registrationId, data: '' }
  await session.send('ServiceWorker.deliverPushMessage', push)
  await observer.waitForFunction(isShown, { polling: 50 }, 'Incoming video call')
  await waitForCall(bob, 'Ringing…')
  const opened = await TestUser.launch('Ann', '', url, undefined, observer.browserContext())
  await waitForCall(opened, 'Incoming video call')
  await opened.page.close()
  await pressInCall(bob, 'End call')
  await observer.waitForFunction(isShown, { polling: 50 }, 'Missed video call')
}

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  await bob.press('Settings and account')
  await bob.page.locator('::-p-text(Always relay calls)').click()
  await bob.review('call-settings')
  await bob.press('Back')
  const laptop = await TestUser.link(ann, url)
  await all([ann, bob, laptop], prepare)
  await strangerDoesNotRing(ann, bob)
  await laptop.openChat('Missed voice call')
  const tab = await ann.openTab()
  const anns = [ann, tab, laptop]
  await allDevicesStop(bob, anns)
  await secondTabAccepts(bob, anns)
  await muteSilences(bob, tab)
  await callReconnects(bob, anns)
  await reloadEndsTheCall(bob, tab, laptop)
  await simultaneousCallsConnect(bob, tab)
  await slowServerDoesNotHideTheCall(bob, tab)
  await callerLosesHerSession(bob, tab)
  await signingOutStopsTheRinging(bob, laptop)
  await pushRings(bob, tab)
})
