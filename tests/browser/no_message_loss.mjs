// Tests that no sent message or image is lost. Usage: no_message_loss.mjs URL PHONE PHONE PHOTO
//
// PHOTO has an EXIF rotation and GPS metadata.
//
// When the script prints "kill the node", the parent process kills the node at URL and writes
// "killed" to stdin. When the script prints "start the node", the parent writes "started" once the
// node is back.

import assert from 'node:assert/strict'
import { readResponse, runTest, signUpAnnAndBob } from './app_driver.mjs'

const photo = process.argv[5]

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  // A phone number in national format.
  await ann.startChat(bob.phone.replace(/^\+49(\d{3})(\d+)$/, '0$1 / $2'))
  await ann.sendText('one')
  await ann.waitForStatus('one', 'Delivered')
  await bob.accept('one')
  await ann.waitForStatus('one', 'Read')

  // Kill the node that both users are connected to. Ann sends a message and immediately reloads.
  console.log('kill the node')
  await readResponse('killed')
  await ann.sendText('two')
  await ann.page.reload()
  await ann.waitForStatus('two', 'Read')
  await bob.sendText('three')
  await ann.waitForText('three')
  // Both have sent a message, so each sees the other's presence.
  await ann.waitForText('online')

  // Reload during the upload.
  await ann.attach(photo, 'a cup')
  await ann.page.reload()
  await ann.waitForStatus('a cup', 'Read')
  const [[uploaded], [downloaded]] = [await ann.storedImages(1), await bob.storedImages(1)]
  assert.ok(downloaded.bytes === uploaded.bytes && downloaded.width > downloaded.height)
  assert.ok(!Buffer.from(downloaded.bytes, 'base64').includes('Exif'))

  // While offline, Ann sends two messages and reloads.
  await ann.page.setOfflineMode(true)
  await ann.sendText('four')
  await ann.sendText('five')
  await ann.page.reload()
  await ann.waitForText('You are offline')
  await ann.waitForStatus('five', 'Not sent yet')
  await ann.checkAccessibility()
  await ann.page.setOfflineMode(false)
  await ann.waitForStatus('five', 'Read')

  const transcript = ['one', 'two', 'three', 'a cup', 'four', 'five']
  await ann.expectTranscript(transcript)
  await bob.expectTranscript(transcript)
  console.log('start the node')
  await readResponse('started')
})
