// Two users in a group. Usage: group.mjs URL PHONE PHONE PHOTO

import assert from 'node:assert/strict'
import { runTest, signUpAnnAndBob } from './app_driver.mjs'

const photo = process.argv[5]

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  await ann.startChat(bob.phone)
  await ann.sendText('Shall we make a group?')
  await ann.waitForText('Bob')

  await ann.press('New chat')
  await ann.press('New group')
  await ann.fill('Group name', 'Kitchen table')
  await ann.page.locator('.row .check').click()
  await ann.checkAccessibility()
  await ann.press('Create a group of 2')
  await ann.waitForText('Bob, you')
  await ann.sendText('Welcome')
  await bob.accept('Kitchen table')
  await ann.waitForStatus('Welcome', 'Read')
  await ann.selectFromMenu('Welcome', 'Message info')
  await ann.page.waitForSelector('section[aria-label="Read"] ::-p-text(Bob)')

  await bob.attach(photo, 'Who wants one?')
  await bob.waitForStatus('Who wants one?', 'Read')
  const [[uploaded], [downloaded]] = [await bob.storedImages(1), await ann.storedImages(1)]
  assert.equal(downloaded.bytes, uploaded.bytes)

  // A reaction, a reply, an edit and a deletion. The edit survives a reload, and the draft is
  // restored after it.
  await bob.selectFromMenu('Welcome', '👍')
  // Pressing a reaction lists who reacted, and does not add one.
  await ann.page.locator('.reactions [aria-label^="👍 from"][aria-label*="Bob"]').click()
  await ann.page.waitForSelector('dialog .row ::-p-text(Bob)')
  await ann.review('who-reacted')
  await ann.press('Close')
  await bob.press('👍 from you')
  await bob.press('Remove my reaction')
  await ann.page.waitForSelector('.reactions', { hidden: true })
  await ann.selectFromMenu('Who wants one?', 'Reply')
  await ann.sendText('Me')
  await ann.waitForStatus('Me', 'Read')
  await bob.page.waitForSelector('.bubble .quote ::-p-text(Who wants one?)')
  await ann.page.keyboard.type('Without sugar')
  await ann.selectFromMenu('Welcome', 'Edit')
  await ann.page.keyboard.type(', B')
  await ann.page.reload()
  await ann.until(() => document.querySelector('textarea')?.value === 'Welcome, B')
  await ann.sendText('ob')
  await bob.waitForText('Welcome, Bob')
  await ann.until(() => document.querySelector('textarea').value === 'Without sugar')
  await ann.sendText('!')
  await ann.waitForStatus('Without sugar!', 'Read')
  await ann.selectFromMenu('Without sugar!', 'Delete')
  await ann.press('Delete for everyone')
  await ann.expectTranscript(['Welcome, Bob', 'Who wants one?', 'Me', 'You deleted this message'])
  await bob.expectTranscript(['Welcome, Bob', 'Who wants one?', 'Me', 'This message was deleted'])
  await ann.checkAccessibility()

  await bob.selectFromMenu('Who wants one?', 'Edit')
  await bob.sendText(' Anyone?')
  await ann.waitForText('Who wants one? Anyone?')

  // The owner deletes a member's message.
  await ann.selectFromMenu('Who wants one?', 'Delete')
  await ann.press('Delete for everyone')
  await bob.until(() => document.querySelectorAll('.bubble > .tombstone').length === 2)
  await bob.expectTranscript([
    'Welcome, Bob',
    'This message was deleted',
    'Me',
    'This message was deleted',
  ])

  // Each photo of an album has its own menu.
  await bob.attach([photo, photo], 'Two more')
  await ann.page.locator('.tile:not(.end)').click({ button: 'right' })
  await ann.press('❤️')
  await bob.page.waitForSelector('.tile:not(.end) .reactions')
  assert.equal((await bob.page.$$('.tile .tick')).length, 2)
  await ann.review('album')

  // The members are in the store.
  await bob.page.setOfflineMode(true)
  await bob.press('Group info')
  await bob.waitForText('2 members')
  await bob.page.setOfflineMode(false)
  await bob.press('Leave group')
  await bob.press('Leave')
  await ann.waitForText('Bob left')

  // Bob rejoins through an invite link.
  await ann.press('Group info')
  await ann.press('Invite via link Any previous link will stop working')
  const link = await ann.page
    .locator('.card .footnote')
    .map((element) => element.textContent)
    .wait()
  await ann.checkAccessibility()
  await bob.page.goto(link)
  await bob.press('Join group')
  await ann.waitForText('Bob joined')

  // A queued reaction that the server rejects is reported until Bob dismisses it.
  await bob.page.setOfflineMode(true)
  await bob.page.reload()
  await bob.selectFromMenu('Two more', '👍')
  await ann.page.locator('.details button.row ::-p-text(Bob)').click()
  await ann.press('Remove from group')
  await ann.waitForText('You removed')
  await bob.page.setOfflineMode(false)
  await bob.waitForText('Your reaction was not sent')
  await bob.page.reload()
  await bob.press('Dismiss')
  await bob.page.waitForSelector('.alert', { hidden: true })
})
