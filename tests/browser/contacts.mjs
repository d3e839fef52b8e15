// Contact names, adding group members by number, mentions, and typing indicators in groups.
//
//     node contacts.mjs URL ANN BOB

import { runTest, signUpAnnAndBob, TestUser } from './app_driver.mjs'

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  await ann.page.locator('button[aria-label="New chat"]').click()
  await ann.press('New group')
  await ann.fill('Group name', 'Hiking')
  await ann.fill('Name or phone number', bob.phone)
  await ann.page.locator('label.row').click()
  await ann.review('members')
  await ann.page.locator('button[form=group]').click()
  await ann.sendText('Sunday?')
  await bob.accept('Sunday?')
  await bob.sendText('Count me in')
  // Bob entered this name when he signed up.
  await ann.until(() => /~\W*Bob/.test(document.querySelector('.author')?.textContent))

  await ann.page.locator('button[aria-label="New chat"]').click()
  await ann.press('New contact')
  await ann.fill('Contact name', 'Uncle Rob')
  await ann.fill('Phone number', bob.phone)
  await ann.review('new-contact')
  await ann.press('Save')
  await ann.page.waitForSelector('.conversation[aria-label="Uncle Rob"]')

  const laptop = await TestUser.link(ann, process.argv[2])
  await laptop.press('Skip')
  await laptop.page.locator('button[aria-label="New chat"]').click()
  await laptop.waitForText('Uncle Rob')
  await laptop.review('contacts')
  await laptop.page.locator('.rows .row .avatar').click()
  await laptop.press('Chat info')
  await laptop.fill('Contact name', 'ert')
  await laptop.press('Save')
  await laptop.review('contact-info')

  await ann.openChat('Hiking')
  await ann.waitForText('Uncle Robert')
  await ann.page.locator('textarea').click()
  await ann.page.keyboard.type('Bring maps, @un')
  await ann.page.waitForSelector('.mentions')
  await ann.review('mentions')
  await ann.page.keyboard.press('Enter')
  // The private name must not become part of the text.
  await ann.until(() => document.querySelector('textarea').value === 'Bring maps, @Bob ')
  await ann.page.keyboard.type('please\n')
  await bob.waitForText('Bring maps, @You please')
  await ann.waitForStatus('Bring maps, @Uncle Robert please', 'Read')
  // Bob's number starts with these digits, and the underscores are not markup.
  const literal = `__init__.py @${bob.phone.slice(1, 3)}`
  await ann.page.keyboard.type(`${literal}\n`)
  await bob.waitForText(literal)
  await bob.page.type('textarea', 'Will do')
  await ann.waitForText('Uncle Robert is typing…')
  await ann.review('group-typing')
  await bob.review('mentioned')

  for (const label of ['Settings and account', 'Devices']) await ann.press(label)
  await ann.page.locator('[aria-label=Devices] button.row').click()
  await ann.press('Remove')
  await laptop.waitForText('Sign in again')
})
