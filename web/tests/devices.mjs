// One person with two tabs and two devices: devices.mjs URL PHONE PHONE

import { annAndBob, Person, play } from './people.mjs'

const [, , url] = process.argv

/** Everything that Ann and Bob have written, in order. */
const all = []

/** One person writes, and the other one has read it. */
async function tell(person, text) {
  await person.say(text)
  await person.ticks(text, 'Read')
  all.push(text)
}

async function backButton(bob) {
  const showsChats = () => bob.page.waitForSelector('.chats', { visible: true })
  await bob.page.goBack()
  await showsChats()
  await bob.checkAccess()
  await bob.page.goForward()
  // The arrow of the app and the button of the browser go the same way.
  await bob.press('About the chat')
  await bob.press('Back')
  await bob.page.waitForSelector('textarea', { visible: true })
  await bob.page.goBack()
  await showsChats()
  await bob.page.goForward()
}

async function twoTabs(first, bob) {
  const second = await first.anotherTab()
  await tell(second, 'from the second tab')
  await tell(bob, 'to both tabs')
  await first.has(all)

  // The browser stops the first tab, which holds the session, while Ann looks at the second one.
  const browser = await first.page.createCDPSession()
  await browser.send('Page.setWebLifecycleState', { state: 'frozen' })
  await tell(second, 'while a tab is stopped')
  await tell(bob, 'to the tab that runs')
  await browser.send('Page.setWebLifecycleState', { state: 'active' })
  await first.page.bringToFront()
  await tell(first, 'from the tab that woke up')
  for (const person of [first, second, bob]) await person.has(all)
  await second.page.close()
}

async function secondDevice(ann, bob) {
  const laptop = await Person.arrive('Ann', ann.phone, url)
  await laptop.checkAccess()
  await laptop.press('Yes, add this browser Your other devices stay signed in.')
  await laptop.fill('Phone number', ann.phone)
  await laptop.fill('Code', await ann.linkCode())
  await laptop.checkAccess()
  await laptop.press('Continue')
  await laptop.page.waitForSelector('.search')
  await ann.sees('was added')

  // Both devices count the message, until one of them shows it.
  const from = all.length
  await bob.say('to both devices')
  all.push('to both devices')
  const isUnread = (wanted) => [...document.querySelectorAll('.chat.new')].some((chat) => chat.innerText.includes('to both devices')) === wanted
  for (const device of [ann, laptop]) await device.until(isUnread, true)
  await laptop.open('to both devices')
  await bob.ticks('to both devices', 'Read')
  await ann.until(isUnread, false)
  await tell(laptop, 'from the laptop')
  await laptop.has(all.slice(from))
  return laptop
}

async function signOut(laptop, ann) {
  await laptop.page.setOfflineMode(true)
  await laptop.say('the last one')
  all.push('the last one')
  await laptop.press('Settings and account')
  await laptop.checkAccess()
  await laptop.press('Sign out')
  await laptop.sees('1 message is not sent yet')
  await laptop.checkAccess()
  await laptop.press('Stay signed in')
  await laptop.page.setOfflineMode(false)
  await ann.sees('the last one')

  const other = await laptop.anotherTab()
  await other.press('Sign out')
  await other.sees('the only copy')
  await other.press('Delete the chats and sign out')
  for (const tab of [other, laptop]) await tab.sees('Do you use Roost on another device?')
  await other.until(isErased)
  await ann.sees('was removed')
}

/** Whether this browser keeps nothing but the addresses of the nodes. */
async function isErased() {
  const result = (request) => new Promise((resolve) => (request.onsuccess = () => resolve(request.result)))
  const database = await result(indexedDB.open('roost'))
  for (const table of database.objectStoreNames) {
    const keys = await result(database.transaction(table).objectStore(table).getAllKeys())
    if (keys.some((key) => key !== 'nodes')) return false
  }
  return true
}

await play(async () => {
  const [ann, bob] = await annAndBob()
  await ann.find(bob.phone)
  // Faster than the browser stores them.
  await ann.page.locator('textarea').click()
  await ann.page.keyboard.type('1\n2\n3\nfour\n')
  all.push('1', '2', '3', 'four')
  await bob.accept('four')
  await bob.has(all)

  await backButton(bob)
  await twoTabs(ann, bob)
  await signOut(await secondDevice(ann, bob), ann)
  await ann.open('the last one')
  for (const person of [ann, bob]) await person.has(all)

  await bob.press('Back to chats')
  for (const words of ['Settings and account', 'Delete the account', 'Continue', 'Delete for ever']) await bob.press(words)
  await bob.sees('Do you use Roost on another device?')
  await ann.say('Are you there?')
  await ann.sees('Not sent: nobody here has this number')
})
