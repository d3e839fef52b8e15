// The core of the web app in one browser engine: engines.mjs URL PHONE PHONE ENGINE
//
// Ann uses the app in that engine. Bob is a program with the SDK, so he can also send what the app would not. The caller writes a line
// "PHONE PIN" to standard input for each SMS.

import assert from 'node:assert/strict'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import path from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { crc32, deflateSync } from 'node:zlib'
import { open, textOf } from 'roost-client/node'
import { launch } from './browsers.mjs'

const [, , url, ANN, BOB, engine] = process.argv
const GROUP = 'group.surprise'
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]()
const nextPin = async () => (await lines.next()).value.split(' ')[1]

const directory = mkdtempSync(path.join(tmpdir(), 'roost-engines-'))
process.on('exit', () => rmSync(directory, { recursive: true }))
const bob = await open(path.join(directory, 'bob.db'), [url])
const ann = await launch(engine, { width: Number(process.env.WIDTH ?? 1100), height: 760 })

async function until(what, check) {
  for (const deadline = Date.now() + 30_000; Date.now() < deadline; await sleep(50)) {
    const result = await check()
    if (result) return result
  }
  throw new Error(`timed out waiting for ${what}`)
}

const inPage = (work, ...values) => until(`${work} with ${values}`.slice(0, 400), () => ann.run(work, ...values))
const sees = (text) => inPage((text) => document.body.innerText.includes(text), text)
const shows = (selector) => inPage((selector) => document.querySelector(selector) !== null, selector)
const go = (hash) => ann.run((hash) => void (location.hash = hash), hash)
const bobHas = (text, chat = ANN) => until(text, async () => (await bob.messages(chat, 100)).find(({ content }) => textOf(content) === text))

function press(name) {
  const click = (name) => {
    const all = [...(document.querySelector('dialog[open]') ?? document).querySelectorAll('button:enabled, a')]
    const found = all.find((it) => it.getAttribute('aria-label') === name || it.innerText.split('\n')[0] === name)
    found?.click()
    return found !== undefined
  }
  return inPage(click, name)
}

function fill(selector, text) {
  const type = (selector, text) => {
    const field = document.querySelector(selector)
    // React ignores a value that is assigned through its own setter.
    if (field) Object.getOwnPropertyDescriptor(Object.getPrototypeOf(field), 'value').set.call(field, text)
    return field?.dispatchEvent(new Event('input', { bubbles: true }))
  }
  return inPage(type, selector, text)
}

async function say(text) {
  await fill('textarea', text)
  await press('Send')
  await inPage(() => document.querySelector('textarea').value === '')
}

function attach(name, type, bytes) {
  const choose = (name, type, base64) => {
    const [input, files] = [document.querySelector('input[multiple]'), new DataTransfer()]
    files.items.add(new File([Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0))], name, { type }))
    input.files = files.files
    input.dispatchEvent(new Event('change', { bubbles: true }))
  }
  return ann.run(choose, name, type, bytes.toString('base64'))
}

async function shoot(name) {
  if (process.env.PICTURES) writeFileSync(path.join(process.env.PICTURES, `${engine}-${name}.png`), await ann.screenshot())
}

/** Returns a black PNG with one bit per pixel. */
function png(width, height, isAnimated = false) {
  const words = (...numbers) => Buffer.concat(numbers.map((number) => Buffer.from(number.toString(16).padStart(8, '0'), 'hex')))
  const chunk = (type, data) => Buffer.concat([words(data.length), Buffer.from(type), data, words(crc32(data, crc32(type)))])
  const animation = [chunk('acTL', words(1, 0)), chunk('fcTL', Buffer.concat([words(0, width, height, 0, 0, 0x10001), Buffer.alloc(2)]))]
  return Buffer.concat([
    Buffer.from('89504e470d0a1a0a', 'hex'),
    chunk('IHDR', Buffer.concat([words(width, height), Buffer.from([1, 0, 0, 0, 0])])),
    ...(isAnimated ? animation : []),
    chunk('IDAT', deflateSync(Buffer.alloc((1 + Math.ceil(width / 8)) * height))),
    chunk('IEND', Buffer.alloc(0)),
  ])
}

async function signUp() {
  await bob.signUp(await bob.requestPin(BOB), await nextPin(), 'program')
  await bob.accounts.setProfile({ name: 'Roost Support' })
  await ann.goto(url)
  await press('No, this is my first')
  await fill('input[type=tel]', ANN)
  await press('Send the PIN')
  await fill('.pin input', await nextPin())
  await press('Continue')
  await sees('Quiet here')
}

async function groupOfStranger() {
  await bob.accounts.createGroup({ group: GROUP, name: 'Prize draw', members: [ANN] })
  await bob.send(GROUP, { is: 'file', name: 'a.png', content: new Blob([png(300, 200)], { type: 'image/png' }), text: 'You won' })
  await sees('You won')
  await go(`#chat/${GROUP}`)
  await sees('who is not in your contacts added you')
  await inPage(() => /^\W*\+49 151 .* ~\W*Roost Support/.test(document.querySelector('.by')?.innerText))
  await shows('.shot .ring.still')
  await shoot('request')
  await until('the second tick', async () => (await bobHas('You won', GROUP)).sent.is === 'delivered')
  await press('Leave')
  await inPage(() => location.hash === '')
}

async function textsAndPictures() {
  await bob.send(ANN, 'See (https://example.org/a_(b)).')
  await go(`#chat/${BOB}`)
  await press('Accept')
  await shows('textarea')
  await shows('.bubble a[href="https://example.org/a_(b)"]')
  await attach('long.png', 'image/png', png(1080, 6000))
  await say('A screenshot')
  await say('After it')
  await bobHas('After it')
  const [screenshot] = await bob.messages(ANN, 2)
  assert.deepEqual([textOf(screenshot.content), screenshot.content.file.width], ['A screenshot', 1080])

  const animated = png(40, 30, true)
  await attach('moves.png', 'image/png', animated)
  await sees('may reveal the location')
  await say('It moves')
  assert.equal((await bobHas('It moves')).content.file.bytes, animated.length)

  await bob.send(ANN, { is: 'file', name: 'b.png', content: new Blob([png(321, 200)], { type: 'image/png' }) })
  for (let load = 0; load < 2; load++) {
    await inPage(() => [...document.querySelectorAll('.shot img')].some(({ naturalWidth }) => naturalWidth === 321))
    await ann.reload()
  }
  await say('After a reload')
  await shows('.mine li:last-child .tick[aria-label="Delivered"]')
  await bobHas('After a reload')
}

async function hostileContent() {
  const bomb = png(16_000, 16_000)
  await bob.send(ANN, { is: 'file', name: 'cat.png', content: new Blob([bomb], { type: 'image/png' }), preview: bomb, width: 9, height: 9 })
  await bob.send(ANN, { is: 'file', name: 'bill\u202efdp.exe', content: new Blob(['MZ'], { type: 'application/pdf' }) })
  await bob.send(ANN, `Z${'\u030d\u0316'.repeat(200)}`)
  for (const text of ['PNG ·', 'EXE ·', 'Z\u030d']) await sees(text)
  assert.equal(await ann.run(() => [...document.images].some(({ naturalWidth }) => naturalWidth > 5_000)), false)
  assert.equal(await ann.run(() => getComputedStyle([...document.querySelectorAll('.bubble > p')].at(-1)).overflowY), 'clip')
  await bob.send(ANN, `Y${'\u0301\u0316'.repeat(16_000)}`)
  await sees('Read more')
  assert.ok((await ann.run(() => document.body.textContent.length)) < 8_000, 'a long text is cut off everywhere')
  await ann.run(() => {
    const create = URL.createObjectURL
    URL.createObjectURL = (blob) => ((document.body.dataset.types += ` ${blob.type}`), create(blob))
  })
  await bob.accounts.subscribe({ user: ANN, step: 1 })
  await until('the question of Ann', async () => (await bob.chat(ANN)).person?.asks)
  await bob.accounts.subscribe({ user: ANN, step: 2 })
  await until('presence', async () => (bob.askPresence(ANN), await sleep(200), bob.isOnline(ANN)))
  await bob.accounts.setProfile({ name: 'you', picture: png(64, 64), pictureType: 'text/html' })
  await inPage(() => /^\W*\+49 151 .* ~\W*you/.test(document.querySelector('.chat[aria-current] .name').textContent))
  await inPage(() => document.querySelector('.face img')?.naturalWidth === 64)
  assert.doesNotMatch(await ann.run(() => document.body.dataset.types), /html/)
  await attach('film.mov', 'video/quicktime', Buffer.from('film'))
  await sees('may reveal the location')
  await shoot('hostile')
  await press('Cancel film.mov')
  for (const hash of ['#chat/%2', '#chat/Call%20us']) {
    await go(hash)
    await shows('.app[data-shows=side] .blank')
  }
}

async function layout() {
  const height = (selector) => inPage((selector) => document.querySelector(selector)?.offsetHeight, selector)
  await go(`#chat/${BOB}`)
  await fill('textarea', 'one\ntwo\nthree')
  assert.ok((await height('textarea')) > 80, 'the field grows with its text')
  // One of these fills its last line, so that the time needs a line of its own.
  for (let length = 10; length <= 34; length += 3) await say('W'.repeat(length))
  const clipped = () => {
    const bottom = (element) => element.getBoundingClientRect().bottom
    return [...document.querySelectorAll('.bubble > p > .meta')].filter((time) => bottom(time) > bottom(time.parentElement) + 4).length
  }
  assert.equal(await ann.run(clipped), 0, 'times that are cut off')
  await ann.run(() => [...document.querySelectorAll('.mine [aria-label="More"]')].at(-1).click())
  assert.ok((await height('dialog.press')) < 400, 'the menu is as high as its content')
  await shoot('menu')
  await press('Delete')
  assert.ok((await height('dialog.panel')) < 400, 'the question is as high as its content')
  await shoot('question')
  await press('Cancel')
}

async function viewer() {
  await bob.send(ANN, { is: 'file', name: 'holiday.bat', content: new Blob([png(322, 200)], { type: 'image/png' }), text: 'A script' })
  await press('Open the picture: A script')
  await shows('.strip')
  await shoot('viewer')
  await ann.run(() => void (HTMLAnchorElement.prototype.click = function () { document.body.dataset.saved = this.download }))
  await press('Save')
  assert.equal(await ann.run(() => document.body.dataset.saved), 'holiday.bat.png')
  for (const width of [321, 40]) {
    await ann.run(() => void document.activeElement.dispatchEvent(new KeyboardEvent('keydown', { key: 'ArrowLeft', bubbles: true })))
    await inPage((width) => document.querySelector('.viewer figure img').naturalWidth === width, width)
  }
  await ann.run(() => history.back())
  await inPage(() => !document.querySelector('.viewer') && location.hash.startsWith('#chat/'))
  await ann.reload()
}

async function deletion() {
  await go(`#chat/${BOB}`)
  await bob.send(ANN, 'Door code 4711')
  const code = await until('a tick', async () => [await bobHas('Door code 4711')].find(({ place }) => place))
  await bob.send(ANN, { is: 'text', text: 'As I said', replyTo: code })
  await sees('As I said')
  await fill('input[type=search]', 'door')
  await shows('.chats mark')
  await bob.send(ANN, { is: 'deletion', of: code })
  await inPage(() => !document.body.textContent.includes('4711'))
  await fill('input[type=search]', '')
}

async function scrollFromUnread() {
  await go('#')
  await shows('.app[data-shows=side]')
  for (let number = 0; number < 150; number++) await bob.send(ANN, `Note ${number}`)
  await sees('Note 149')
  await go(`#chat/${BOB}`)
  const middle = () => {
    const notes = [...document.querySelectorAll('.bubble > p')].filter((it) => it.textContent.startsWith('Note'))
    return notes.find((it) => it.getBoundingClientRect().bottom > innerHeight / 2)?.firstChild.textContent
  }
  await until('the first unread message', async () => /^Note \d$/.test(await ann.run(middle)))
  for (let [last, steps] = [0, 0]; last < 135; steps++) {
    await ann.run(() => document.querySelector('.scroll').scrollBy(0, 300))
    await sleep(100)
    const now = Number((await ann.run(middle)).split(' ')[1])
    assert.ok(now - last < 20 && steps < 100, `scrolling goes from message ${last} to ${now}`)
    last = now
  }
}

async function newMessagesWhileScrolledUp() {
  const scrollTo = (top) => ann.run((top) => document.querySelector('.scroll').scrollTo(0, top), top)
  await inPage(() => (document.querySelector('.to-end button')?.click(), !document.querySelector('.to-end')))
  await scrollTo(-100)
  await shows('.to-end')
  await bob.send(ANN, 'Out of sight')
  await inPage(() => document.querySelector('.to-end .count')?.innerText.startsWith('1'))
  await until('the second tick', async () => (await bobHas('Out of sight')).sent.is === 'delivered')
  await shoot('unread-below')

  // The tab gets the focus before it becomes visible.
  await ann.run(() => void Object.defineProperty(document, 'hidden', { value: true, configurable: true }))
  await press('Go to the newest message')
  await inPage(() => !document.querySelector('.to-end'))
  await ann.run(() => {
    document.hasFocus = () => true
    dispatchEvent(new Event('focus'))
    delete document.hidden
    document.dispatchEvent(new Event('visibilitychange'))
  })
  await until('the read receipt', async () => (await bobHas('Out of sight')).sent.is === 'read')

  await bob.send(ANN, `${'Long story. '.repeat(400)}The needle`)
  await sees('Read more')
  await fill('input[type=search]', 'needle')
  await shows('.chats mark')
  await ann.run(() => document.querySelector('.chats mark').click())
  await inPage(() => document.querySelector('li[aria-current] .bubble')?.textContent.includes('The needle'))
  await fill('input[type=search]', '')
}

/** WebKit keeps a page that was left in its back/forward cache, with its open transactions. */
async function leaveAndReturn() {
  for (let round = 0; round < 3; round++) {
    await go(`#chat/${BOB}`)
    await fill('textarea', `Draft ${round}`)
    await ann.goto(new URL('/health', url).href)
    await ann.goto(`${url}#chat/${BOB}`)
    await inPage((draft) => document.querySelector('textarea')?.value === draft, `Draft ${round}`)
  }
}

async function renameBlockAndArchive() {
  await go(`#about/${BOB}`)
  await press('Archive')
  await go('#')
  await bob.send(ANN, 'Still there?')
  await shows('.chat.old .count')
  await go('#archive')
  await bob.accounts.setProfile({ name: 'Bob' })
  await inPage(() => [...document.querySelectorAll('.chat .name')].some(({ textContent }) => textContent === 'Bob'))
  await go(`#about/${BOB}`)
  await press('Block')
  await until('no presence', () => !bob.isOnline(ANN))
  await go(`#chat/${BOB}`)
  await sees('You have blocked Bob')
  await shoot('blocked')
  await press('Unblock')
  await shows('textarea')
}

async function signInAgain() {
  await go('#link')
  const code = await inPage(() => document.querySelector('.card .code')?.textContent.replaceAll(' ', ''))
  const laptop = await open(path.join(directory, 'laptop.db'), [url])
  await laptop.link(ANN.replace('+49', '0'), code, 'laptop', 'DE')
  const { devices } = await laptop.accounts.listDevices({})
  await laptop.accounts.removeDevice({ name: devices.find(({ isCaller }) => !isCaller).name })
  const { code: next } = await laptop.accounts.createLinkCode({})
  laptop.close()
  await go(`#chat/${BOB}`)
  await sees('You can write again after')
  await shoot('signed-out')
  await bob.send(ANN, 'While you were away')
  await until('a tick', async () => (await bobHas('While you were away')).place)
  await press('Sign in again')
  await sees('The chats in this browser stay')
  await shoot('sign-in')
  await press('With a code from another device')
  await fill('.code input', next)
  await press('Continue')
  await shows('.chats')
  await go(`#chat/${BOB}`)
  for (const text of ['After a reload', 'While you were away']) await sees(text)
  await say('Back again')
  await bobHas('Back again')
}

try {
  for (const step of [signUp, groupOfStranger, textsAndPictures, hostileContent, layout, viewer, deletion, renameBlockAndArchive, signInAgain, scrollFromUnread, newMessagesWhileScrolledUp, leaveAndReturn]) await step()
} catch (error) {
  console.error(error, await ann.run(() => document.body.innerText).catch(String))
  process.exitCode = 1
  await shoot('failed')
}
await ann.close()
process.exit()
