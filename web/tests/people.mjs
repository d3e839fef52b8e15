// What people do in the chat. They find things by the words on the screen, as a person does.
//
// The caller of a script answers on standard input, with a line "PHONE PIN" for each text message.

import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import { createInterface } from 'node:readline'
import path from 'node:path'
import axe from 'axe-core'

// Puppeteer may lie in another directory than this file.
const require = createRequire(path.join(process.env.ROOST_MODULES ?? import.meta.dirname, 'package.json'))
const puppeteer = require('puppeteer-core')

const LIMIT_MS = 30_000

/** A desk with a mouse, and a small phone. */
export const DESK = { width: 1280, height: 800 }
export const PHONE = { width: 360, height: 740, hasTouch: true, isMobile: true }

const browser = await puppeteer.launch({
  executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
  args: [
    // Chromium has no sandbox for root.
    ...(process.getuid() === 0 ? ['--no-sandbox'] : []),
    // Without a screen, Chromium believes that there is no mouse.
    '--blink-settings=primaryHoverType=2,availableHoverTypes=2,primaryPointerType=4,availablePointerTypes=4',
    '--lang=en',
    '--disable-gpu',
    '--disable-quic',
    '--no-first-run',
    '--disable-background-networking',
    '--disable-component-update',
    '--disable-sync',
  ],
})

const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]()

/** The rest of the next line on standard input that begins so. The caller of the test writes it. */
export async function answer(begin) {
  for (;;) {
    const { value, done } = await answers.next()
    if (done) throw new Error(`no answer "${begin}"`)
    if (value.startsWith(begin)) return value.slice(begin.length).trim()
  }
}

const people = []
const uncaught = []

/** Plays a test, and ends the program. If it fails, there is a picture of what each person saw. */
export async function play(test) {
  try {
    await test()
    assert.deepEqual(uncaught, [])
  } catch (error) {
    console.error(error)
    process.exitCode = 1
    for (const [at, person] of people.entries()) if (!person.page.isClosed()) await person.picture(`failed-${at}-${person.name}`)
  }
  await browser.close()
  process.exit()
}

/** Ann at a desk and Bob with a phone, signed up. The first three arguments of the script are a node's URL and their numbers. */
export async function annAndBob() {
  const [, , url, annsPhone, bobsPhone] = process.argv
  const ann = await Person.arrive('Ann', annsPhone, url)
  const bob = await Person.arrive('Bob', bobsPhone, url, PHONE)
  await ann.signUp()
  await bob.signUp()
  await bob.introduce('Bob')
  return [ann, bob]
}

/** A person in front of one tab. */
export class Person {
  constructor(name, phone, page) {
    Object.assign(this, { name, phone, page })
    page.setDefaultTimeout(LIMIT_MS)
    page.on('pageerror', (error) => uncaught.push(`${name}: ${error.stack ?? error}`))
    page.on('console', (said) => said.type() === 'error' && console.error(`${name}: ${said.text()}`))
    people.push(this)
  }

  /** Opens the chat in a browser of its own, or in another tab of `context`. */
  static async arrive(name, phone, url, viewport = DESK, context = undefined) {
    const page = await (context ?? (await browser.createBrowserContext())).newPage()
    const person = new Person(name, phone, page)
    await page.setViewport(viewport)
    await person.prefers('light')
    await page.goto(url)
    await page.waitForSelector('h1')
    return person
  }

  /** Opens the same address in another tab. */
  anotherTab() {
    return Person.arrive(this.name, this.phone, this.page.url(), DESK, this.page.browserContext())
  }

  /** Presses the button, link or row that shows these words, or is called so. */
  async press(words) {
    await this.page.locator(`::-p-aria([name="${words}"])`).click()
  }

  async fill(label, text) {
    const field = this.page.locator(`::-p-aria([name="${label}"])`)
    await field.click()
    await this.page.keyboard.sendCharacter(text)
  }

  /** Waits until `check` is true in the page. Hidden tabs draw no frames, so it is asked by the clock. */
  async until(check, ...values) {
    await this.page.waitForFunction(check, { polling: 50 }, ...values).catch((cause) => {
      throw new Error(`${this.name} waits in vain for ${check} with ${JSON.stringify(values)}`, { cause })
    })
  }

  async sees(text) {
    await this.until((text) => document.body.innerText.includes(text), text)
  }

  async signUp() {
    await this.press('No, this is my first Sign up with your phone number.')
    await this.fill('Phone number', this.phone)
    await this.press('Send the PIN')
    await this.sees('Enter the PIN')
    await this.fill('PIN', await answer(`${this.phone} `))
    await this.press('Continue')
    await this.sees('Quiet here')
  }

  /** The 12 characters with which this person adds another device. */
  async linkCode() {
    for (const words of ['Settings and account', 'Devices', 'Link a device']) await this.press(words)
    const shown = await this.page.waitForSelector('.card .code:not(:empty)')
    const code = await shown.evaluate((element) => element.textContent)
    for (const title of ['Devices', 'Settings and account']) {
      await this.press('Back')
      await this.page.waitForSelector(`.in[aria-label="${title}"]`)
    }
    await this.press('Back')
    return code
  }

  async introduce(name) {
    await this.press('Settings and account')
    await this.fill('Your name', name)
    await this.press('Save')
    await this.page.waitForSelector('.self .face:not(:has(.icon))')
    await this.press('Back')
  }

  /** Writes to a person who is in no chat yet. */
  async find(phone) {
    await this.page.locator('button[aria-label="New chat"]').click()
    await this.fill('Name or phone number', phone)
    await this.page.locator('.rows .row .face').click()
  }

  /** Opens the chat whose row shows this text. */
  async open(text) {
    await this.page.locator(`.chats .chat ::-p-text(${JSON.stringify(text)})`).click()
    await this.page.waitForSelector('.thread', { visible: true })
  }

  /** Opens the chat in which a stranger has written this text, and accepts the stranger. */
  async accept(text) {
    await this.open(text)
    await this.press('Accept')
  }

  /** Writes a text, and sees it in the chat. */
  async say(text) {
    await this.page.locator('textarea').click()
    await this.page.keyboard.sendCharacter(text)
    await (this.page.viewport().hasTouch ? this.press('Send') : this.page.keyboard.press('Enter'))
    await this.until((text) => [...document.querySelectorAll('.mine .bubble')].some((bubble) => bubble.innerText.includes(text)), text)
  }

  /** Opens the menu of the message with this text, by a long press or with the mouse, and chooses from it. */
  async choose(text, item) {
    const message = `::-p-xpath(//li[div/p/text()[contains(., "${text}")]])`
    if (this.page.viewport().hasTouch) {
      const finger = await (await this.page.locator(`${message} .bubble`).waitHandle()).touchStart()
      await this.page.waitForSelector('dialog[open]')
      await finger.end()
    } else {
      // The button appears when the mouse comes near.
      await this.page.locator(`${message} [aria-label="More"]`).click()
    }
    if (item) await this.page.locator(`dialog ::-p-aria([name="${item}"])`).click()
  }

  /** Chooses a file, writes a caption, and sees both in the chat. */
  async attach(file, caption) {
    const [chooser] = await Promise.all([this.page.waitForFileChooser(), this.press('Add pictures or files')])
    await chooser.accept([file])
    await this.say(caption)
  }

  /** The pictures that this browser has, once there are as many in the open chat: their widths, heights and bytes in base64. */
  async pictures(count) {
    const areShown = (count) => {
      const shown = [...document.querySelectorAll('.shot img:not(.vague)')]
      return shown.length === count && shown.every((picture) => picture.naturalWidth > 0)
    }
    await this.until(areShown, count)
    return this.page.evaluate(async () => {
      const database = await new Promise((resolve) => (indexedDB.open('roost').onsuccess = ({ target }) => resolve(target.result)))
      const files = database.transaction('files').objectStore('files').getAll()
      await new Promise((resolve) => (files.onsuccess = resolve))
      database.close()
      return Promise.all(
        files.result.map(async ({ bytes }) => {
          const { width, height } = await createImageBitmap(new Blob([bytes]))
          return { width, height, bytes: btoa(bytes.reduce((text, byte) => text + String.fromCharCode(byte), '')) }
        }),
      )
    })
  }

  /** Waits until the last message with this text has a tick: "Safe on the server", "Delivered" or "Read". */
  async ticks(text, tick) {
    const has = (text, tick) => {
      const bubbles = [...document.querySelectorAll('.mine .bubble')].filter((bubble) => bubble.innerText.includes(text))
      return bubbles.at(-1)?.querySelector('.tick')?.getAttribute('aria-label') === tick
    }
    await this.until(has, text, tick)
  }

  /** The open chat has exactly these texts, in this order, once the last one is there. */
  async has(texts) {
    await this.until((text) => [...document.querySelectorAll('.bubble > p')].some((each) => each.firstChild.textContent === text), texts.at(-1))
    assert.deepEqual(await this.page.$$eval('.bubble > p', (all) => all.map((each) => each.firstChild.textContent)), texts)
  }

  /** Looks at the page in light or dark colours, and without motion. */
  async prefers(scheme) {
    const features = { 'prefers-color-scheme': scheme, 'prefers-reduced-motion': 'reduce' }
    await this.page.emulateMediaFeatures(Object.entries(features).map(([name, value]) => ({ name, value })))
  }

  /** Axe finds nothing serious or critical on the screen. In the dark, only the colours are different. */
  async checkAccess() {
    if (!(await this.page.evaluate(() => 'axe' in window))) await this.page.evaluate(axe.source)
    for (const [scheme, options] of [['dark', { runOnly: ['color-contrast'] }], ['light', {}]]) {
      await this.prefers(scheme)
      const { violations } = await this.page.evaluate((options) => window.axe.run({ ...options, resultTypes: ['violations'] }), options)
      const serious = violations.filter(({ impact }) => impact === 'serious' || impact === 'critical')
      assert.deepEqual(serious.flatMap(({ id, nodes }) => nodes.map(({ html }) => `${scheme}, ${id}: ${html}`)), [])
    }
  }

  async picture(file) {
    const directory = process.env.PICTURES
    if (directory) await this.page.screenshot({ path: path.join(directory, `${file}.png`) })
  }
}
