// Tests what the web app shows of end-to-end encryption. Usage: encryption.mjs URL PHONE PHONE

import assert from 'node:assert/strict'
import { setTimeout as sleep } from 'node:timers/promises'
import { readResponse, runTest, signUpAnnAndBob, TestUser } from './app_driver.mjs'

const url = process.argv[2]

async function openSafetyNumber(user, other) {
  await user.page.evaluate((phone) => {
    location.hash = `#verify/${phone}`
  }, other.phone)
  const number = await user.page.waitForSelector('.safety-number p')
  return number.evaluate((element) => element.textContent.replaceAll(' ', ''))
}

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  const signedUpMs = Date.now()
  await ann.setName('Ann')
  await bob.startChat(ann.phone)
  await bob.waitForText('Only the people in this chat can read them')
  await bob.sendText('Is this really you?')
  await ann.accept('Is this really you?')
  await ann.sendText('Let us compare numbers')
  await ann.waitForStatus('Let us compare numbers', 'Read')

  await ann.page.waitForSelector('.encryption-badge [aria-label="End‑to‑end encrypted"]')

  // Bob scans a wrong code, and then Ann's.
  const digits = await openSafetyNumber(ann, bob)
  assert.match(digits, /^\d{60}$/)
  await ann.press('Back')
  await bob.page.goto(`${url}/#verify/${ann.phone}/${'0'.repeat(60)}`)
  await bob.waitForText('does not match')
  await bob.page.goto(`${url}/#verify/${ann.phone}/${digits}`)
  await bob.waitForText('The scanned code matches')
  await bob.press('Mark as verified')
  await bob.waitForText('Verified on this device')
  await bob.review('safety-number')
  await bob.press('Back')

  const laptop = await TestUser.link(ann, url)
  await bob.sendText('The door code is 4711')
  await bob.waitForText('Messages wait until you accept it')
  await bob.waitForText('new device. The safety number has changed')
  await bob.review('paused')
  await bob.press('Back to chats')
  await bob.openChat('needs your approval')
  assert.doesNotMatch(await ann.page.evaluate(() => document.body.textContent), /4711/)
  await bob.press('Accept')
  for (const device of [ann, laptop]) await device.waitForText('4711')

  // Ann loses both devices.
  for (const device of [ann, laptop]) await device.page.close()
  await bob.sendText('Are you there?')
  await bob.waitForStatus('Are you there?', 'Sent')
  const phone = await TestUser.launch('Ann', ann.phone, url)
  const hasModule = () => performance.getEntries().some(({ name }) => name.endsWith('.wasm'))
  assert.equal(await phone.page.evaluate(hasModule), false, 'the first screen needs no module')
  await phone.press('No, this is my first device Sign up with your phone number.')
  await phone.fill('Phone number', phone.phone)
  // The second PIN for a number can be requested 30 s after the first.
  await sleep(signedUpMs + 30_000 - Date.now())
  await phone.press('Send PIN')
  await phone.fill('PIN', await readResponse(`${phone.phone} `))
  await phone.press('Continue')
  await phone.press('Skip')
  await phone.accept('Unreadable on this device')
  await phone.review('undecryptable')
  await bob.waitForText('Not delivered')
  await bob.review('not-delivered')
  await bob.press('Try again')
  await phone.waitForText('Are you there?')
  await bob.waitForStatus('Are you there?', 'Read')
})
