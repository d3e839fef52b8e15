// biome-ignore-all lint/performance/useDomNodeTextContent: only visible text should match

// Core web app tests in one browser engine. Usage: cross_browser.mjs URL PHONE PHONE ENGINE
//
// Ann uses the app in that engine. Bob is a script that uses the SDK directly, so it can send
// content that the app would not. The parent process writes "PHONE PIN" to stdin for each SMS.

import assert from 'node:assert/strict'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import path from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { crc32, deflateSync } from 'node:zlib'
import { getText, open } from 'roost-sdk-js/node'
import { launch } from './browser_driver.mjs'

const [, , url, ANN, BOB, engine] = process.argv
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]()
const nextPin = async () => (await lines.next()).value.split(' ')[1]

const directory = mkdtempSync(path.join(tmpdir(), 'roost-engines-'))
process.on('exit', () => rmSync(directory, { recursive: true }))
const bob = await open(path.join(directory, 'bob.db'), [url])
const ann = await launch(engine, { width: Number(process.env.WIDTH ?? 1100), height: 760 })

async function until(description, check) {
  for (const deadline = Date.now() + 30_000; Date.now() < deadline; await sleep(50)) {
    const result = await check()
    if (result) return result
  }
  throw new Error(`timed out waiting for ${description}`)
}

const inPage = (fn, ...values) =>
  until(`${fn} with ${values}`.slice(0, 400), () => ann.run(fn, ...values))
const waitForText = (text) => inPage((text) => document.body.innerText.includes(text), text)
const waitForSelector = (selector) =>
  inPage((selector) => document.querySelector(selector) !== null, selector)
const navigate = (hash) =>
  ann.run((hash) => {
    location.hash = hash
  }, hash)
const waitForBobMessage = (text, chat = ANN) =>
  until(text, async () =>
    (await bob.getMessages(chat, 100)).find(({ content }) => getText(content) === text),
  )

function press(name) {
  const click = (name) => {
    const candidates = [
      ...(document.querySelector('dialog[open]') ?? document).querySelectorAll('button:enabled, a'),
    ]
    const target = candidates.find(
      (element) =>
        element.getAttribute('aria-label') === name || element.innerText.split('\n')[0] === name,
    )
    target?.click()
    return target !== undefined
  }
  return inPage(click, name)
}

function fill(selector, text) {
  const type = (selector, text) => {
    const field = document.querySelector(selector)
    // Call the prototype's setter, because React ignores values assigned directly to the field.
    if (field)
      Object.getOwnPropertyDescriptor(Object.getPrototypeOf(field), 'value').set.call(field, text)
    return field?.dispatchEvent(new Event('input', { bubbles: true }))
  }
  return inPage(type, selector, text)
}

async function sendText(text) {
  await fill('textarea', text)
  await press('Send')
  await inPage(() => document.querySelector('textarea').value === '')
}

function attach(name, type, bytes) {
  const selectFile = (name, type, base64) => {
    const [input, files] = [document.querySelector('input[multiple]'), new DataTransfer()]
    files.items.add(
      new File([Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0))], name, { type }),
    )
    input.files = files.files
    input.dispatchEvent(new Event('change', { bubbles: true }))
  }
  return ann.run(selectFile, name, type, bytes.toString('base64'))
}

async function takeScreenshot(name) {
  if (process.env.SCREENSHOT_DIR)
    writeFileSync(
      path.join(process.env.SCREENSHOT_DIR, `${engine}-${name}.png`),
      await ann.screenshot(),
    )
}

/** Returns a black PNG with one bit per pixel. */
function png(width, height, isAnimated = false) {
  const uint32s = (...numbers) =>
    Buffer.concat(numbers.map((number) => Buffer.from(number.toString(16).padStart(8, '0'), 'hex')))
  const chunk = (type, data) =>
    Buffer.concat([
      uint32s(data.length),
      Buffer.from(type),
      data,
      uint32s(crc32(data, crc32(type))),
    ])
  const animation = [
    chunk('acTL', uint32s(1, 0)),
    chunk('fcTL', Buffer.concat([uint32s(0, width, height, 0, 0, 0x10001), Buffer.alloc(2)])),
  ]
  return Buffer.concat([
    Buffer.from('89504e470d0a1a0a', 'hex'),
    chunk('IHDR', Buffer.concat([uint32s(width, height), Buffer.from([1, 0, 0, 0, 0])])),
    ...(isAnimated ? animation : []),
    chunk('IDAT', deflateSync(Buffer.alloc((1 + Math.ceil(width / 8)) * height))),
    chunk('IEND', Buffer.alloc(0)),
  ])
}

async function signUp() {
  await bob.signUp(await bob.requestPin(BOB), await nextPin(), 'script')
  await bob.setProfile({ name: 'Roost Support' })
  await ann.goto(url)
  await press('No, this is my first device')
  await fill('input[type=tel]', ANN)
  await press('Send PIN')
  await fill('.pin input', await nextPin())
  await press('Continue')
  await press('Skip')
  await waitForText('No chats yet')
}

async function groupRequest() {
  const { id: group } = await bob.createGroup('Prize draw', [ANN])
  await bob.send(group, {
    type: 'file',
    name: 'a.png',
    content: new Blob([png(300, 200)], { type: 'image/png' }),
    text: 'You won',
  })
  await waitForText('You won')
  await navigate(`#chat/${group}`)
  await waitForText('who is not in your contacts added you')
  await inPage(() =>
    /^\W*\+49 151 .* ~\W*Roost Support/.test(document.querySelector('.author')?.innerText),
  )
  await waitForSelector('.image-frame .progress-ring.idle')
  await takeScreenshot('request')
  await until(
    'delivery',
    async () => (await waitForBobMessage('You won', group)).status.type === 'delivered',
  )
  await press('Leave')
  await inPage(() => location.hash === '')
}

async function textsAndImages() {
  await bob.send(ANN, 'See (https://example.org/a_(b)).')
  await navigate(`#chat/${BOB}`)
  await press('Accept')
  await waitForSelector('textarea')
  await waitForSelector('.bubble a[href="https://example.org/a_(b)"]')
  await attach('long.png', 'image/png', png(1080, 6000))
  await sendText('A screenshot')
  await sendText('After it')
  await waitForBobMessage('After it')
  const [screenshot] = await bob.getMessages(ANN, 2)
  assert.deepEqual(
    [getText(screenshot.content), screenshot.content.file.width],
    ['A screenshot', 1080],
  )

  const animatedPng = png(40, 30, true)
  await attach('animated.png', 'image/png', animatedPng)
  await waitForText('may reveal the location')
  await sendText('An animation')
  assert.equal((await waitForBobMessage('An animation')).content.file.sizeBytes, animatedPng.length)

  await bob.send(ANN, {
    type: 'file',
    name: 'b.png',
    content: new Blob([png(321, 200)], { type: 'image/png' }),
  })
  for (let load = 0; load < 2; load++) {
    await inPage(() =>
      [...document.querySelectorAll('.image-frame img')].some(
        ({ naturalWidth }) => naturalWidth === 321,
      ),
    )
    await ann.reload()
  }
  await sendText('After a reload')
  await waitForSelector('.outgoing li:last-child .tick[aria-label="Delivered"]')
  await waitForBobMessage('After a reload')
}

async function hostileContent() {
  const decompressionBomb = png(16_000, 16_000)
  await bob.send(ANN, {
    type: 'file',
    name: 'cat.png',
    content: new Blob([decompressionBomb], { type: 'image/png' }),
    thumbnail: decompressionBomb,
    width: 9,
    height: 9,
  })
  await bob.send(ANN, {
    type: 'file',
    name: 'bill\u202efdp.exe',
    content: new Blob(['MZ'], { type: 'application/pdf' }),
  })
  await bob.send(ANN, `Z${'\u030d\u0316'.repeat(200)}`)
  for (const text of ['PNG ·', 'EXE ·', 'Z\u030d']) await waitForText(text)
  assert.equal(
    await ann.run(() => [...document.images].some(({ naturalWidth }) => naturalWidth > 5_000)),
    false,
  )
  assert.equal(
    await ann.run(
      () => getComputedStyle([...document.querySelectorAll('.bubble > p')].at(-1)).overflowY,
    ),
    'clip',
  )
  await bob.send(ANN, `Y${'\u0301\u0316'.repeat(16_000)}`)
  await waitForText('Read more')
  assert.ok(
    (await ann.run(() => document.body.textContent.length)) < 8_000,
    'a long message must be truncated everywhere',
  )
  await ann.run(() => {
    const createObjectUrl = URL.createObjectURL
    URL.createObjectURL = (blob) => {
      document.body.dataset.types += ` ${blob.type}`
      return createObjectUrl(blob)
    }
  })
  await bob.subscribeToPresence(ANN)
  await until(
    'the presence request from Ann',
    async () => (await bob.getChat(ANN)).profile.isPendingIn,
  )
  await bob.setPresenceShared(ANN, true)
  await until('Ann to appear online', async () => {
    bob.requestPresence(ANN)
    await sleep(200)
    return bob.isOnline(ANN)
  })
  await bob.accounts.setProfile({ name: 'you', avatar: png(64, 64), avatarType: 'text/html' })
  await inPage(() =>
    /^\W*\+49 151 .* ~\W*you/.test(
      document.querySelector('.chat-item[aria-current] .name').textContent,
    ),
  )
  await inPage(() => document.querySelector('.avatar img')?.naturalWidth === 64)
  assert.doesNotMatch(await ann.run(() => document.body.dataset.types), /html/)
  await attach('video.mov', 'video/quicktime', Buffer.from('video'))
  await waitForText('may reveal the location')
  await takeScreenshot('hostile')
  await press('Cancel video.mov')
  for (const hash of ['#chat/%2', '#chat/Call%20us']) {
    await navigate(hash)
    await waitForSelector('.app[data-shows=sidebar] .empty-state')
  }
}

async function layout() {
  const height = (selector) =>
    inPage((selector) => document.querySelector(selector)?.offsetHeight, selector)
  await navigate(`#chat/${BOB}`)
  await fill('textarea', 'one\ntwo\nthree')
  assert.ok((await height('textarea')) > 80, 'the composer must grow with its text')
  // One of these messages fills its last line, which pushes the timestamp onto a new line.
  for (let length = 10; length <= 34; length += 3) await sendText('W'.repeat(length))
  const countClippedTimestamps = () => {
    const bottom = (element) => element.getBoundingClientRect().bottom
    return [...document.querySelectorAll('.bubble > p > .meta')].filter(
      (time) => bottom(time) > bottom(time.parentElement) + 4,
    ).length
  }
  assert.equal(await ann.run(countClippedTimestamps), 0, 'timestamps must not be clipped')
  await ann.run(() =>
    [...document.querySelectorAll('.outgoing [aria-label="More"]')].at(-1).click(),
  )
  assert.ok(
    (await height('dialog.context-menu')) < 400,
    'the menu must be only as tall as its content',
  )
  await takeScreenshot('menu')
  await press('Delete')
  assert.ok((await height('dialog.modal')) < 400, 'the dialog must be only as tall as its content')
  await takeScreenshot('delete-dialog')
  await press('Cancel')
}

async function viewer() {
  await bob.send(ANN, {
    type: 'file',
    name: 'holiday.bat',
    content: new Blob([png(322, 200)], { type: 'image/png' }),
    text: 'A script',
  })
  await press('Open photo: A script')
  await waitForSelector('.filmstrip')
  await takeScreenshot('viewer')
  await ann.run(() => {
    HTMLAnchorElement.prototype.click = function () {
      document.body.dataset.saved = this.download
    }
  })
  await press('Save')
  assert.equal(await ann.run(() => document.body.dataset.saved), 'holiday.bat.png')
  for (const width of [321, 40]) {
    await ann.run(
      () =>
        void document.activeElement.dispatchEvent(
          new KeyboardEvent('keydown', { key: 'ArrowLeft', bubbles: true }),
        ),
    )
    await inPage(
      (width) => document.querySelector('.viewer figure img').naturalWidth === width,
      width,
    )
  }
  await ann.run(() => history.back())
  await inPage(() => !document.querySelector('.viewer') && location.hash.startsWith('#chat/'))
  await ann.reload()
}

/** Photos form a grid in each engine, and each of them keeps its own row. */
async function album() {
  await navigate(`#chat/${BOB}`)
  for (const text of ['', '', 'Three photos'])
    await bob.sendFile(ANN, {
      content: new Blob([png(90, 60)], { type: 'image/png' }),
      name: 'a.png',
      text,
    })
  await waitForText('Three photos')
  const [wide, left, right] = await inPage(() => {
    const frames = [...document.querySelectorAll('li.tile .image-frame')]
    return frames.length === 3 && frames.map((frame) => frame.getBoundingClientRect().toJSON())
  })
  const offsets = [left.top - right.top, left.left - wide.left, right.right - wide.right]
  assert.ok(offsets.every((px) => Math.abs(px) < 1) && wide.bottom < left.top, `${offsets}`)
  await takeScreenshot('album')
}

async function deletion() {
  await navigate(`#chat/${BOB}`)
  await bob.send(ANN, 'Door code 4711')
  const doorCodeMessage = await until('the server to accept the message', async () =>
    [await waitForBobMessage('Door code 4711')].find(({ messageRef }) => messageRef),
  )
  await bob.send(ANN, 'As I said', doorCodeMessage)
  await waitForText('As I said')
  await fill('input[type=search]', 'door')
  await waitForSelector('.chat-list mark')
  await bob.deleteForEveryone(doorCodeMessage)
  await inPage(() => !document.body.textContent.includes('4711'))
  await fill('input[type=search]', '')
}

async function scrollFromUnread() {
  await navigate('#')
  await waitForSelector('.app[data-shows=sidebar]')
  for (let number = 0; number < 150; number++) await bob.send(ANN, `Note ${number}`)
  await waitForText('Note 149')
  await navigate(`#chat/${BOB}`)
  const middleNoteText = () => {
    const notes = [...document.querySelectorAll('.bubble > p')].filter((element) =>
      element.textContent.startsWith('Note'),
    )
    return notes.find((element) => element.getBoundingClientRect().bottom > innerHeight / 2)
      ?.firstChild.textContent
  }
  await until('the first unread message', async () =>
    /^Note \d$/.test(await ann.run(middleNoteText)),
  )
  for (let [last, steps] = [0, 0]; last < 135; steps++) {
    await ann.run(() => document.querySelector('.scroller').scrollBy(0, 300))
    await sleep(100)
    const current = Number((await ann.run(middleNoteText)).split(' ')[1])
    assert.ok(
      current - last < 20 && steps < 100,
      `scrolling jumped or stalled: from note ${last} to ${current}`,
    )
    last = current
  }
}

async function newMessagesWhileScrolledUp() {
  const scrollTo = (top) =>
    ann.run((top) => document.querySelector('.scroller').scrollTo(0, top), top)
  // Click only once: the jump is asynchronous, so a second click could undo the scroll below.
  await ann.run(() => document.querySelector('.jump-to-latest button')?.click())
  await inPage(() => !document.querySelector('.jump-to-latest'))
  await scrollTo(-100)
  await waitForSelector('.jump-to-latest')
  await bob.send(ANN, 'Out of sight')
  await inPage(() => document.querySelector('.jump-to-latest .badge')?.innerText.startsWith('1'))
  await until(
    'delivery',
    async () => (await waitForBobMessage('Out of sight')).status.type === 'delivered',
  )
  await takeScreenshot('unread-below')

  // Simulate a tab that gets focus before it becomes visible.
  await ann.run(
    () => void Object.defineProperty(document, 'hidden', { value: true, configurable: true }),
  )
  await press('Jump to latest message')
  await inPage(() => !document.querySelector('.jump-to-latest'))
  await ann.run(() => {
    document.hasFocus = () => true
    dispatchEvent(new Event('focus'))
    delete document.hidden
    document.dispatchEvent(new Event('visibilitychange'))
  })
  await until(
    'the read receipt',
    async () => (await waitForBobMessage('Out of sight')).status.type === 'read',
  )

  await bob.send(ANN, `The needle. ${'Long story. '.repeat(400)}`)
  await waitForText('Read more')
  await fill('input[type=search]', 'needle')
  await waitForSelector('.chat-list mark')
  await ann.run(() => document.querySelector('.chat-list mark').click())
  await inPage(() => {
    const match = document.querySelector('li[aria-current] .bubble mark')
    const box = match?.getBoundingClientRect()
    return box && document.elementFromPoint(box.left + 2, box.top + box.height / 2) === match
  })
  await takeScreenshot('search-match')
  await fill('input[type=search]', '')
}

/** WebKit keeps the previous page in its back/forward cache, with its transactions still open. */
async function leaveAndReturn() {
  for (let round = 0; round < 3; round++) {
    await navigate(`#chat/${BOB}`)
    await fill('textarea', `Draft ${round}`)
    await ann.goto(new URL('/health', url).href)
    await ann.goto(`${url}#chat/${BOB}`)
    await inPage((draft) => document.querySelector('textarea')?.value === draft, `Draft ${round}`)
  }
}

async function renameBlockAndArchive() {
  await navigate(`#info/${BOB}`)
  await press('Archive')
  await navigate('#')
  await bob.send(ANN, 'Still there?')
  await waitForSelector('.chat-item.archive-link .badge')
  await navigate('#archive')
  await bob.setProfile({ name: 'Bob' })
  await inPage(() =>
    [...document.querySelectorAll('.chat-item .name')].some(
      ({ textContent }) => textContent === 'Bob',
    ),
  )
  await navigate(`#info/${BOB}`)
  await press('Block')
  await until('Ann to appear offline', () => !bob.isOnline(ANN))
  await navigate(`#chat/${BOB}`)
  await waitForText('You blocked Bob')
  await takeScreenshot('blocked')
  await press('Unblock')
  await waitForSelector('textarea')
}

async function forwardTargets() {
  const { id: group } = await bob.createGroup('Announcements', [ANN])
  await bob.send(group, 'Opening hours')
  await navigate(`#chat/${group}`)
  await waitForText('Opening hours')
  const localId = await inPage(() => document.querySelector('li[data-local-id]')?.dataset.localId)
  await navigate(`#forward/${group}/${localId}`)
  const isOffered = (expected) => {
    const names = [...document.querySelectorAll('label.row b')].map((name) => name.textContent)
    return names.length > 0 && names.includes('Announcements') === expected
  }
  await inPage(isOffered, true)
  await bob.changeGroup(group, { onlyAdminsPost: true })
  await inPage(isOffered, false)
}

async function signInAgain() {
  await navigate('#link')
  const code = await inPage(() =>
    document.querySelector('.card .code')?.textContent.replaceAll(' ', ''),
  )
  const laptop = await open(path.join(directory, 'laptop.db'), [url])
  await laptop.linkDevice(ANN.replace('+49', '0'), code, 'laptop', 'DE')
  const { devices } = await laptop.listDevices()
  await laptop.removeDevice(devices.find(({ isCurrent }) => !isCurrent).number)
  const { code: secondCode } = await laptop.createLinkCode()
  laptop.close()
  await navigate(`#chat/${BOB}`)
  await waitForText('Sign in to send messages')
  await takeScreenshot('signed-out')
  await bob.send(ANN, 'While you were away')
  await until(
    'the server to accept the message',
    async () => (await waitForBobMessage('While you were away')).messageRef,
  )
  await press('Sign in again')
  await waitForText('to keep the chats in this browser')
  await takeScreenshot('sign-in')
  await press('With a code from another device')
  await fill('.code input', secondCode)
  await press('Continue')
  await waitForSelector('.chat-list')
  await navigate(`#chat/${BOB}`)
  // That message was encrypted only for the laptop.
  for (const text of ['After a reload', 'Unreadable on this device']) await waitForText(text)
  const missed = await until('the failure', async () =>
    [await waitForBobMessage('While you were away')].find(
      ({ status }) => status.type === 'expired',
    ),
  )
  await bob.resend(missed)
  await waitForText('While you were away')
  await sendText('Back again')
  await waitForBobMessage('Back again')
}

try {
  for (const step of [
    signUp,
    groupRequest,
    textsAndImages,
    hostileContent,
    layout,
    viewer,
    album,
    deletion,
    renameBlockAndArchive,
    signInAgain,
    scrollFromUnread,
    newMessagesWhileScrolledUp,
    leaveAndReturn,
    forwardTargets,
  ])
    await step()
} catch (error) {
  console.error(error, await ann.run(() => document.body.innerText).catch(String))
  process.exitCode = 1
  await takeScreenshot('failed')
}
await ann.close()
process.exit()
