// A video call through a TURN server, during which the users' node is killed.
//
//     node call.mjs URL ANN BOB

import assert from 'node:assert/strict'
import { runTest, signUpAnnAndBob } from './app_driver.mjs'
import {
  expectMedia,
  expectOnlyRelay,
  prepare,
  pressInCall,
  request,
  waitForCall,
  waitForEnd,
  waitForEntry,
} from './call_driver.mjs'

await runTest(async () => {
  const users = await signUpAnnAndBob()
  const [ann, bob] = users
  for (const user of users) {
    await prepare(user)
    await user.press('Settings and account')
    await user.page.locator('::-p-text(Always relay calls)').click()
    await user.press('Back')
  }
  await ann.startChat(bob.phone)
  await ann.sendText('May I call?')
  await bob.accept('May I call?')

  await ann.press('Video call')
  await waitForCall(ann, 'Ringing…')
  await waitForCall(bob, 'Incoming video call')
  await bob.review('call-ringing')
  // Neither side has looked for its addresses yet.
  for (const user of users)
    assert.equal(await user.page.evaluate(() => window.connections.length), 0)
  await pressInCall(bob, 'Accept')
  console.error('received', await expectMedia(users))
  for (const user of users) {
    await waitForCall(user, 'End‑to‑end encrypted')
    if (process.env.SCREENSHOT_DIR) await user.review(`call-video-${user.name}`)
    await expectOnlyRelay(user)
  }

  await request('kill the node', 'killed')
  await ann.sendText('Can you still see me?')
  await ann.waitForStatus('Can you still see me?', 'Delivered')
  console.error('received after the kill', await expectMedia(users))
  await pressInCall(bob, 'End call')
  for (const user of users) {
    await waitForEnd(user)
    await waitForEntry(user, 'Video call \\d:\\d\\d')
  }
  await request('start the node', 'started')
})
