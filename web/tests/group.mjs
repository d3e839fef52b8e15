// Two people and a group: group.mjs URL PHONE PHONE PHOTO

import assert from 'node:assert/strict'
import { annAndBob, play } from './people.mjs'

const photo = process.argv[5]

await play(async () => {
  const [ann, bob] = await annAndBob()
  await ann.find(bob.phone)
  await ann.say('Shall we make a group?')
  await ann.sees('Bob')

  await ann.press('New chat')
  await ann.press('New group')
  await ann.fill('Name of the group', 'Kitchen table')
  await ann.page.locator('.row .check').click()
  await ann.checkAccess()
  await ann.press('Create a group of 2')
  await ann.sees('Bob, you')
  await ann.say('Welcome')
  await bob.accept('Kitchen table')
  await ann.ticks('Welcome', 'Read')
  await ann.choose('Welcome', 'Who has it')
  await ann.page.waitForSelector('section[aria-label="Read"] ::-p-text(Bob)')

  await bob.attach(photo, 'Who wants one?')
  await bob.ticks('Who wants one?', 'Read')
  const [[sent], [seen]] = [await bob.pictures(1), await ann.pictures(1)]
  assert.equal(seen.bytes, sent.bytes)

  // A reaction, a reply, an edit and a deletion. The draft is there again after the edit.
  await bob.choose('Welcome', '👍')
  await ann.sees('👍')
  await ann.choose('Who wants one?', 'Reply')
  await ann.say('Me')
  await ann.ticks('Me', 'Read')
  await bob.page.waitForSelector('.bubble .quote ::-p-text(Who wants one?)')
  await ann.page.keyboard.type('Without sugar')
  await ann.choose('Welcome', 'Edit')
  await ann.say(', Bob')
  await bob.sees('Welcome, Bob')
  await ann.until(() => document.querySelector('textarea').value === 'Without sugar')
  await ann.say('!')
  await ann.ticks('Without sugar!', 'Read')
  await ann.choose('Without sugar!', 'Delete')
  await ann.press('Delete for everybody')
  await ann.has(['Welcome, Bob', 'Who wants one?', 'Me', 'You deleted this message'])
  await bob.has(['Welcome, Bob', 'Who wants one?', 'Me', 'This message was deleted'])
  await ann.checkAccess()

  // The owner deletes the message of a member.
  await ann.choose('Who wants one?', 'Delete')
  await ann.press('Delete for everybody')
  await bob.until(() => document.querySelectorAll('.bubble > .gone').length === 2)
  await bob.has(['Welcome, Bob', 'This message was deleted', 'Me', 'This message was deleted'])

  await bob.press('About the group')
  await bob.press('Leave the group')
  await bob.press('Leave')
  await ann.sees('Bob left')

  // Bob comes back with an invitation.
  await ann.press('About the group')
  await ann.press('Invite with a link An older link stops working')
  const link = await ann.page.locator('.card .foot').map((shown) => shown.textContent).wait()
  await ann.checkAccess()
  await bob.page.goto(link)
  await bob.press('Join the group')
  await ann.sees('Bob joined')
})
