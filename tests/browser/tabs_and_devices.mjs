// biome-ignore-all lint/performance/useDomNodeTextContent: only visible text should match

// One user with two tabs and two devices. Usage: tabs_and_devices.mjs URL PHONE PHONE

import { runTest, signUpAnnAndBob, TestUser } from './app_driver.mjs'

const [, , url] = process.argv

/** All messages that Ann and Bob have sent, in order. */
const transcript = []

/** Sends a text message and waits until the other user has read it. */
async function sendAndAwaitRead(user, text) {
  await user.sendText(text)
  await user.waitForStatus(text, 'Read')
  transcript.push(text)
}

async function backButton(bob) {
  const waitForChatList = () => bob.page.waitForSelector('.chat-list', { visible: true })
  await bob.page.goBack()
  await waitForChatList()
  await bob.checkAccessibility()
  await bob.page.goForward()
  // The app's back arrow and the browser's back button stay consistent.
  await bob.page.locator('.identity button').click()
  await bob.press('Back')
  await bob.page.waitForSelector('textarea', { visible: true })
  await bob.page.goBack()
  await waitForChatList()
  await bob.page.goForward()
}

/** Runs in a page. Keeps its next IndexedDB write transaction open until the page is frozen. */
function prolongNextWriteUntilFrozen() {
  const begin = IDBDatabase.prototype.transaction
  let isFrozen = false
  document.addEventListener('freeze', () => (isFrozen = true))
  IDBDatabase.prototype.transaction = function (tables, mode, options) {
    const transaction = begin.call(this, tables, mode, options)
    if (mode !== 'readwrite') return transaction
    IDBDatabase.prototype.transaction = begin
    const prolong = () => {
      globalThis.isWriting = true
      if (!isFrozen) transaction.objectStore(tables[0]).count().onsuccess = prolong
    }
    transaction.objectStore(tables[0]).count().onsuccess = prolong
    return transaction
  }
}

async function twoTabs(first, bob) {
  const second = await first.openTab()
  // A draft follows the user to the other tab, and disappears from both tabs once it is sent.
  const hasDraft = (text) => document.querySelector('textarea').value === text
  await second.page.locator('textarea').click()
  await second.page.keyboard.sendCharacter('from the ')
  await first.until(hasDraft, 'from the ')
  await second.sendText('second tab')
  await second.waitForStatus('from the second tab', 'Read')
  transcript.push('from the second tab')
  await first.until(hasDraft, '')
  await sendAndAwaitRead(bob, 'to both tabs')
  await first.expectTranscript(transcript)

  // The browser freezes the first tab, which is the leader, while it is storing a message.
  const session = await first.page.createCDPSession()
  await first.page.evaluate(prolongNextWriteUntilFrozen)
  await bob.sendText('during a write')
  transcript.push('during a write')
  await first.until(() => globalThis.isWriting)
  await session.send('Page.setWebLifecycleState', { state: 'frozen' })
  await second.waitForText('during a write')
  await sendAndAwaitRead(second, 'while a tab is frozen')
  await sendAndAwaitRead(bob, 'to the active tab')
  await session.send('Page.setWebLifecycleState', { state: 'active' })
  await first.page.bringToFront()
  await sendAndAwaitRead(first, 'from the resumed tab')
  for (const user of [first, second, bob]) await user.expectTranscript(transcript)
  await second.page.close()
}

async function secondDevice(ann, bob) {
  const laptop = await TestUser.launch('Ann', ann.phone, url)
  await laptop.checkAccessibility()
  await laptop.press('Yes, add this browser Your other devices stay signed in.')
  await laptop.fill('Phone number', ann.phone)
  await laptop.fill('Code', await ann.linkCode())
  await laptop.checkAccessibility()
  await laptop.press('Continue')
  await laptop.page.waitForSelector('.search')
  await ann.waitForText('was added')

  // Both devices count the message as unread until one of them displays it.
  const firstIndex = transcript.length
  await bob.sendText('to both devices')
  transcript.push('to both devices')
  const isUnread = (expected) =>
    [...document.querySelectorAll('.chat-item.unread')].some((chat) =>
      chat.innerText.includes('to both devices'),
    ) === expected
  for (const device of [ann, laptop]) await device.until(isUnread, true)
  await laptop.openChat('to both devices')
  await bob.waitForStatus('to both devices', 'Read')
  await ann.until(isUnread, false)
  await sendAndAwaitRead(laptop, 'from the laptop')
  await laptop.expectTranscript(transcript.slice(firstIndex))
  return laptop
}

async function signOut(laptop, ann) {
  await laptop.page.setOfflineMode(true)
  await laptop.sendText('the last one')
  transcript.push('the last one')
  await laptop.press('Settings and account')
  await laptop.checkAccessibility()
  await laptop.press('Sign out')
  await laptop.waitForText('1 message has not been sent yet')
  await laptop.checkAccessibility()
  await laptop.press('Stay signed in')
  await laptop.page.setOfflineMode(false)
  await ann.waitForText('the last one')

  const otherTab = await laptop.openTab()
  await otherTab.press('Sign out')
  await otherTab.waitForText('the only copy')
  const reloads = [otherTab, laptop].map(({ page }) => page.waitForNavigation())
  await otherTab.press('Delete chats and sign out')
  await Promise.all(reloads)
  for (const tab of [otherTab, laptop]) await tab.waitForText('Do you use Roost on another device?')
  await otherTab.until(isErased)
  await ann.waitForText('was removed')
}

/** Ann removes a browser that she has left signed in, and has its chats deleted. */
async function wipe(ann) {
  const shared = await TestUser.link(ann, url)
  await shared.page.evaluate(() => localStorage.setItem('roost:draft +4915100000002', 'Private'))
  for (const label of ['Settings and account', 'Devices']) await ann.press(label)
  await ann.page.locator('[aria-label=Devices] button.row').click()
  await ann.review('remove-device')
  await Promise.all([shared.page.waitForNavigation(), ann.press('Remove and delete its chats')])
  await shared.waitForText('Do you use Roost on another device?')
  await shared.until(isErased)
  await ann.page.goto(`${url}/#`)
}

/** Whether this browser stores nothing but the node URLs. */
async function isErased() {
  if (localStorage.length + sessionStorage.length > 0) return false
  const resultOf = (request) =>
    new Promise((resolve) => (request.onsuccess = () => resolve(request.result)))
  const database = await resultOf(indexedDB.open('roost'))
  for (const table of database.objectStoreNames) {
    const keys = await resultOf(database.transaction(table).objectStore(table).getAllKeys())
    if (keys.some((key) => key !== 'nodes')) return false
  }
  return true
}

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  await ann.startChat(bob.phone)
  // Type faster than the browser can store the messages.
  await ann.page.locator('textarea').click()
  await ann.page.keyboard.type('1\n2\n3\nfour\n')
  transcript.push('1', '2', '3', 'four')
  await bob.accept('four')
  await bob.expectTranscript(transcript)

  await backButton(bob)
  await twoTabs(ann, bob)
  await signOut(await secondDevice(ann, bob), ann)
  await wipe(ann)
  await ann.openChat('the last one')
  for (const user of [ann, bob]) await user.expectTranscript(transcript)

  await bob.press('Back to chats')
  for (const label of ['Settings and account', 'Delete account', 'Continue', 'Delete permanently'])
    await bob.press(label)
  await bob.waitForText('Do you use Roost on another device?')
  await ann.sendText('Are you there?')
  await ann.waitForText('Not sent: this number is not registered')
})
