// With `queue.history_ms`, a new browser gets the user's chats from the server.
//
//     node server_history.mjs URL ANN BOB PHOTO

import assert from 'node:assert/strict'
import { setTimeout as sleep } from 'node:timers/promises'
import { readResponse, runTest, signUpAnnAndBob, TestUser } from './app_driver.mjs'

const [, , url, , , photo] = process.argv

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  // A second PIN for the same number is sent after 30 s at the earliest.
  const pinBackoff = sleep(31_000)
  await ann.startChat(bob.phone)
  await ann.sendText('Lunch at one')
  await bob.accept('Lunch at one')
  await bob.attach(photo, 'Coffee first')
  await ann.storedImages(1)
  await ann.selectFromMenu('Lunch at one', 'Edit')
  await ann.sendText(', or two')
  await ann.sendText('Wrong chat')
  await ann.waitForStatus('Wrong chat', 'Read')
  await ann.selectFromMenu('Wrong chat', 'Delete')
  await ann.press('Delete for everyone')
  await bob.page.waitForSelector('.tombstone')
  await bob.sendText('See you')
  await bob.waitForStatus('See you', 'Read')

  // Nobody approves the transfer between the devices, so everything comes from the server.
  const laptop = await TestUser.link(ann, url)
  await laptop.press('Skip')
  await laptop.waitForText('See you')
  await laptop.page.waitForSelector('.badge', { hidden: true })
  await laptop.openChat('See you')
  await laptop.expectTranscript([
    'Lunch at one, or two',
    'Coffee first',
    'You deleted this message',
    'See you',
  ])
  await laptop.waitForStatus('Lunch at one', 'Read')
  await laptop.storedImages(1)
  await laptop.waitForText('This server keeps messages for 7 days')
  assert.equal((await laptop.page.$$('.chat-item')).length, 1, 'no gaps or old account notices')
  await laptop.review('server-history')

  const stranger = await TestUser.launch('Stranger', ann.phone, url)
  await stranger.press('No, this is my first device Sign up with your phone number.')
  await stranger.fill('Phone number', ann.phone)
  await pinBackoff
  await stranger.press('Send PIN')
  await stranger.waitForText('Enter the PIN')
  await stranger.fill('PIN', await readResponse(`${ann.phone} `))
  await stranger.press('Continue')
  await stranger.press('Skip')
  await bob.sendText('Still there?')
  await stranger.openChat('Still there?')
  await stranger.expectTranscript(['Still there?'])
})
