// Formatting, gestures, search, selection, sounds, and clearing and deleting chats.
//
//     node chat_tools.mjs URL ANN BOB

import assert from 'node:assert/strict'
import { runTest, signUpAnnAndBob } from './app_driver.mjs'

const bubble = (text) => `::-p-xpath(//li[div/p[contains(., "${text}")]])`
const rightClick = (user, selector) => user.page.locator(selector).click({ button: 'right' })
const texts = (user, selector) =>
  user.page.$$eval(selector, (elements) =>
    elements.map((element) => element.href ?? element.textContent),
  )

async function notificationOffer(ann, bob) {
  await ann.startChat(bob.phone)
  await ann.page.waitForSelector('textarea')
  assert.equal(await ann.page.$('.offer'), null)
  await ann.sendText('First walk')
  await ann.waitForText('Get notified of replies')
  await ann.review('offer')
  await ann.press('Not now')
  await ann.page.reload()
  await ann.page.waitForSelector('textarea')
  assert.equal(await ann.page.$('.offer'), null)
  await bob.accept('First walk')
}

/** The size limit of the first load assumes Brotli. */
async function compression() {
  const response = await fetch(`${process.argv[2]}/main.js`, {
    headers: { 'accept-encoding': 'gzip, deflate, br, zstd' },
  })
  assert.equal(response.headers.get('content-encoding'), 'br')
  await response.arrayBuffer()
}

async function formatting(ann, bob) {
  await ann.page.locator('.timeline .hint').click()
  await ann.page.keyboard.type(
    '*Bring _warm_ socks*, `a *b*`, 2*3*4, snake_case_name, www.example.com/_a_.\n',
  )
  await bob.waitForText('Bring warm socks, a *b*, 2*3*4, snake_case_name')
  assert.deepEqual(await texts(bob, '.bubble :is(strong, em, code, a)'), [
    'Bring warm socks',
    'warm',
    'a *b*',
    'https://www.example.com/_a_',
  ])
  await bob.sendText('👍🏽🎉')
  await ann.page.waitForSelector('.large-emoji')
  await ann.page.evaluate(() => {
    const clipboardData = new DataTransfer()
    clipboardData.items.add(new File(['a'], 'route.txt'))
    document.body.dispatchEvent(new ClipboardEvent('paste', { clipboardData, bubbles: true }))
  })
  await ann.page.locator('.attachment-tray button').click()
}

async function gestures(ann, bob) {
  const { x, y } = await (await bob.page.$(bubble('First walk'))).boundingBox()
  const finger = await bob.page.touchscreen.touchStart(x + 20, y + 15)
  await finger.move(x + 120, y + 18)
  await finger.end()
  await bob.page.waitForSelector('.composer-context')
  await bob.sendText('Second walk')
  await ann.page.waitForSelector('.bubble .quote')
  await rightClick(ann, bubble('Second walk'))
  await ann.page.waitForSelector('dialog[open]')
  await ann.review('message-menu')
  await ann.press('More reactions')
  await ann.press('Nature')
  await ann.review('reactions')
  await ann.press('🦉')
  await bob.page.waitForSelector(`.reactions [aria-label^="🦉 from +49"]`)
}

/** An action that fails is reported until the user dismisses it. */
async function failedAction(ann) {
  await ann.page.evaluate(() => {
    navigator.clipboard.writeText = () => Promise.reject(new DOMException('', 'NotAllowedError'))
  })
  await rightClick(ann, bubble('First walk'))
  await ann.press('Copy')
  await ann.page.waitForSelector('.alert[role=alert] ::-p-text(The browser did not allow it)')
  await ann.review('alert')
  await ann.press('Dismiss')
  await ann.page.waitForSelector('.alert', { hidden: true })
}

async function search(ann) {
  await ann.press('Search this chat')
  await ann.page.keyboard.type('walk')
  await ann.page.waitForSelector(`${bubble('Second')} mark`)
  await ann.waitForText('1 of 2')
  await ann.press('Older result')
  await ann.page.waitForSelector(`${bubble('First')} mark`)
  await ann.review('search')
  await ann.press('Close')
}

async function selection(ann, bob) {
  const selectBoth = async () => {
    await rightClick(ann, bubble('Bread'))
    await ann.press('Select')
    await ann.press('Select: Apples')
    await ann.waitForText('2 selected')
  }
  for (const text of ['Apples', 'Bread']) await ann.sendText(text)
  await ann.waitForStatus('Bread', 'Read')
  await selectBoth()
  await ann.review('selection')
  await ann.press('Forward')
  await ann.page.locator('label.row').click()
  await ann.review('forward')
  await ann.page.locator('.panel footer button').click()
  await bob.until(() => document.querySelectorAll('.bubble').length === 8)
  assert.match((await texts(bob, '.bubble')).join(), /Apples.*Bread.*Apples.*Bread/)
  await selectBoth()
  await ann.press('Delete')
  await ann.press('Delete for everyone')
  await bob.until(() => document.querySelectorAll('.tombstone').length === 2)
}

async function soundAndMute(ann, bob) {
  // Wait until no sound is playing, because that would suppress the next one.
  const countSounds = () =>
    ann.page.evaluate(() => navigator.locks.request('roost-sound', () => window.notes / 2))
  await ann.page.evaluate(() => {
    location.hash = ''
    window.notes = 0
    OscillatorNode.prototype.start = () => window.notes++
  })
  await countSounds()
  await bob.sendText('Loud')
  await ann.until(() => window.notes > 0)
  await rightClick(ann, '.chat-item')
  await ann.page.waitForSelector('dialog[open]')
  await ann.review('row-menu')
  await ann.press('Mute')
  await ann.page.waitForSelector('.badge.muted')
  assert.equal(await countSounds(), 1)
  for (const text of ['Quiet', 'Quieter']) {
    await bob.sendText(text)
    await ann.waitForText(text)
  }
  assert.equal(await countSounds(), 1)
}

async function clearAndDelete(ann, bob) {
  const choose = async (option) => {
    await rightClick(ann, '.chat-item')
    await ann.press(option)
    await ann.page.waitForSelector('dialog.modal[open]')
    await ann.review(option.replace(' ', '-'))
    await ann.page.locator('dialog.modal .danger').click()
  }
  await choose('Clear chat')
  await ann.until(() => document.querySelector('.chat-item .preview')?.textContent === '')
  await choose('Delete chat')
  await ann.waitForText('No chats yet')
  await bob.waitForStatus('Quieter', 'Delivered')
  await bob.sendText('Hello again')
  await ann.openChat('Hello again')
  await ann.expectTranscript(['Hello again'])
}

async function acceptOffer(_, bob) {
  // The browser's own prompt cannot be clicked.
  await bob.page.evaluate(() => {
    Notification.requestPermission = async () => 'granted'
  })
  await bob.press('Turn on')
  await bob.until(async () =>
    (await navigator.serviceWorker.getRegistration('push/'))?.scope.endsWith('/push/'),
  )
}

await runTest(async () => {
  const users = await signUpAnnAndBob()
  for (const step of [
    compression,
    notificationOffer,
    formatting,
    gestures,
    failedAction,
    search,
    selection,
    soundAndMute,
    clearAndDelete,
    acceptOffer,
  ])
    await step(...users)
})
