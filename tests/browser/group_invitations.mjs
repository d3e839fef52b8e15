// A stranger invites a user with two devices to groups. Usage: group_invitations.mjs URL PHONE PHONE

import { runTest, signUpAnnAndBob, TestUser } from './app_driver.mjs'

const [, , url] = process.argv

const GROUPS = ['Choir', 'Lottery']

async function createGroup(user, name) {
  await user.press('New chat')
  await user.press('New group')
  await user.fill('Group name', name)
  await user.page.locator('.row .check').click()
  await user.press('Create a group of 2')
  await user.waitForText(', you')
}

/** Waits until the open chat can be written to, which is not the case for a message request. */
const waitForComposer = (user) => user.page.waitForSelector('textarea', { visible: true })

/**
 * Links a device and waits until it lists both groups. They arrive one by one, and each moves the
 * other rows, so an earlier click could open the wrong group.
 */
async function linkDevice(user) {
  const device = await TestUser.link(user, url)
  for (const name of GROUPS) await device.waitForText(name)
  return device
}

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  await ann.startChat(bob.phone)
  await ann.sendText('Hello, stranger')
  for (const name of GROUPS) await createGroup(ann, name)
  await bob.waitForText('Lottery')

  // Neither group has a message, so there is nothing to read when Bob accepts one on a new device.
  const laptop = await linkDevice(bob)
  await bob.openChat('Choir')
  await bob.waitForText('Accept')
  await laptop.accept('Choir')
  await waitForComposer(bob)
  await bob.press('Back to chats')

  const tablet = await linkDevice(bob)
  await tablet.openChat('Lottery')
  await tablet.waitForText('Accept')
  await tablet.openChat('Choir')
  await waitForComposer(tablet)

  // Blocking Ann declines her other invitation.
  await bob.openChat('Hello, stranger')
  await bob.press('Block')
  await ann.waitForText(' left')
  await laptop.sendText('Still here')
  await ann.waitForText('Still here')
})
