// biome-ignore-all lint/performance/useDomNodeTextContent: only visible text should match

// Drives the web app in browser tests. Elements are located by their visible text, as a user would
// find them.
//
// The process that runs a test script writes "PHONE PIN" to stdin for each SMS.

import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import path from 'node:path'
import { createInterface } from 'node:readline'
import axe from 'axe-core'

// Puppeteer may be installed in a different directory.
const require = createRequire(
  path.join(process.env.ROOST_MODULES ?? import.meta.dirname, 'package.json'),
)
const puppeteer = require('puppeteer-core')

const TIMEOUT_MS = 30_000

/** Viewports: a desktop with a mouse, and a small phone. */
export const DESKTOP = { width: 1280, height: 800 }
export const PHONE = { width: 360, height: 740, hasTouch: true, isMobile: true }

const browser = await puppeteer.launch({
  executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
  args: [
    // Chromium's sandbox does not run as root.
    ...(process.getuid() === 0 ? ['--no-sandbox'] : []),
    // Headless Chromium otherwise reports that there is no mouse.
    '--blink-settings=primaryHoverType=2,availableHoverTypes=2,' +
      'primaryPointerType=4,availablePointerTypes=4',
    '--lang=en',
    '--use-fake-device-for-media-stream',
    // The tests' TURN server is on loopback.
    ...(process.env.ROOST_HAS_RELAY ? ['--allow-loopback-in-peer-connection'] : []),
    '--disable-gpu',
    '--disable-quic',
    '--no-first-run',
    '--disable-background-networking',
    '--disable-component-update',
    '--disable-sync',
  ],
})

const stdinLines = createInterface({ input: process.stdin })[Symbol.asyncIterator]()

/**
 * Returns the rest of the next stdin line that starts with `prefix`. The parent process writes
 * these lines.
 */
export async function readResponse(prefix) {
  for (;;) {
    const { value, done } = await stdinLines.next()
    if (done) throw new Error(`stdin closed before "${prefix}"`)
    if (value.startsWith(prefix)) return value.slice(prefix.length).trim()
  }
}

const users = []
const uncaughtErrors = []

/** Runs a test and exits. On failure, takes a screenshot of each user's page. */
export async function runTest(test) {
  try {
    await test()
    assert.deepEqual(uncaughtErrors, [])
  } catch (error) {
    console.error(error)
    process.exitCode = 1
    for (const [index, user] of users.entries())
      if (!user.page.isClosed()) await user.screenshot(`failed-${index}-${user.name}`)
  }
  await browser.close()
  process.exit()
}

/**
 * Signs up Ann on a desktop and Bob on a phone. The script's first three arguments are a node URL
 * and their phone numbers.
 */
export async function signUpAnnAndBob() {
  const [, , url, annPhone, bobPhone] = process.argv
  const ann = await TestUser.launch('Ann', annPhone, url)
  const bob = await TestUser.launch('Bob', bobPhone, url, PHONE)
  await ann.signUp()
  await bob.signUp('Bob')
  return [ann, bob]
}

/** A user with one browser tab. */
export class TestUser {
  constructor(name, phone, page) {
    Object.assign(this, { name, phone, page })
    page.setDefaultTimeout(TIMEOUT_MS)
    page.on('pageerror', (error) => uncaughtErrors.push(`${name}: ${error.stack ?? error}`))
    page.on(
      'console',
      (message) => message.type() === 'error' && console.error(`${name}: ${message.text()}`),
    )
    users.push(this)
  }

  /** Opens the app in a new browser context, or in a new tab of `context`. */
  static async launch(name, phone, url, viewport = DESKTOP, context = undefined) {
    const page = await (context ?? (await browser.createBrowserContext())).newPage()
    const user = new TestUser(name, phone, page)
    await page.setViewport(viewport)
    await user.setColorScheme('light')
    await page.goto(url)
    await page.waitForSelector('h1')
    return user
  }

  /** Adds a desktop browser to the account of `user`, whose chat list must be visible. */
  static async link(user, url) {
    const device = await TestUser.launch(user.name, user.phone, url)
    await device.press('Yes, add this browser Your other devices stay signed in.')
    await device.fill('Phone number', user.phone)
    await device.fill('Code', await user.linkCode())
    await device.press('Continue')
    await device.page.waitForSelector('.search')
    return device
  }

  /** Opens the current URL in another tab. */
  openTab() {
    return TestUser.launch(
      this.name,
      this.phone,
      this.page.url(),
      DESKTOP,
      this.page.browserContext(),
    )
  }

  /** Clicks the button, link or row with this accessible name. */
  async press(label) {
    await this.page.locator(`::-p-aria([name="${label}"])`).click()
  }

  async fill(label, text) {
    const field = this.page.locator(`::-p-aria([name="${label}"])`)
    await field.click()
    await this.page.keyboard.sendCharacter(text)
  }

  /**
   * Waits until `check` returns true in the page. Polls on a timer, because hidden tabs do not run
   * animation frames.
   */
  async until(check, ...values) {
    await this.page.waitForFunction(check, { polling: 50 }, ...values).catch((cause) => {
      throw new Error(
        `${this.name} timed out waiting for ${check} with ${JSON.stringify(values)}`,
        { cause },
      )
    })
  }

  async waitForText(text) {
    await this.until((text) => document.body.innerText.includes(text), text)
  }

  /** Signs up, and skips entering a name unless one is given. */
  async signUp(name, readPin = () => readResponse(`${this.phone} `)) {
    await this.press('No, this is my first device Sign up with your phone number.')
    await this.fill('Phone number', this.phone)
    await this.press('Send PIN')
    await this.waitForText('Enter the PIN')
    await this.fill('PIN', await readPin())
    await this.press('Continue')
    await this.waitForText('What is your name?')
    if (name) await this.fill('Your name', name)
    if (name && process.env.SCREENSHOT_DIR) await this.review('name')
    await this.press(name ? 'Continue' : 'Skip')
    await this.waitForText('No chats yet')
  }

  /** Returns a 12-character code for linking another device. */
  async linkCode() {
    for (const label of ['Settings and account', 'Devices', 'Link a device'])
      await this.press(label)
    const codeElement = await this.page.waitForSelector('.card .code:not(:empty)')
    const code = await codeElement.evaluate((element) => element.textContent)
    for (const title of ['Devices', 'Settings and account']) {
      await this.press('Back')
      await this.page.waitForSelector(`.panel-body[aria-label="${title}"]`)
    }
    await this.press('Back')
    return code
  }

  async setName(name) {
    await this.press('Settings and account')
    await this.fill('Your name', name)
    await this.press('Save')
    await this.page.waitForSelector('.profile .avatar:not(:has(.icon))')
    await this.press('Back')
  }

  /** Starts a chat with a phone number. */
  async startChat(phone) {
    await this.page.locator('button[aria-label="New chat"]').click()
    await this.fill('Name or phone number', phone)
    await this.page.locator('.rows .row .avatar').click()
  }

  /** Opens the chat whose row shows this text. */
  async openChat(text) {
    await this.page.locator(`.chat-list .chat-item ::-p-text(${JSON.stringify(text)})`).click()
    await this.page.waitForSelector('.timeline', { visible: true })
  }

  /** Opens and accepts the message request that contains this text. */
  async accept(text) {
    await this.openChat(text)
    await this.press('Accept')
  }

  /** Sends a text message and waits until it appears in the chat. */
  async sendText(text) {
    await this.page.locator('textarea').click()
    await this.page.keyboard.sendCharacter(text)
    if (this.page.viewport().hasTouch) await this.page.locator('.composer [type=submit]').click()
    else await this.page.keyboard.press('Enter')
    await this.until(
      (text) =>
        [...document.querySelectorAll('.outgoing .bubble')].some((bubble) =>
          bubble.innerText.includes(text),
        ),
      text,
    )
  }

  /** Opens the menu of the message with this text, by long press or mouse, and selects `item`. */
  async selectFromMenu(text, item) {
    const message = `::-p-xpath(//li[div/p/text()[contains(., "${text}")]])`
    if (this.page.viewport().hasTouch) {
      const finger = await (await this.page.locator(`${message} .bubble`).waitHandle()).touchStart()
      await this.page.waitForSelector('dialog[open]')
      await finger.end()
    } else {
      // The button appears on hover.
      await this.page.locator(`${message} [aria-label="More"]`).click()
    }
    if (item) await this.page.locator(`dialog ::-p-aria([name="${item}"])`).click()
  }

  /** Sends a file, or an array of them, with a caption, and waits until that appears in the chat. */
  async attach(files, caption) {
    const [chooser] = await Promise.all([
      this.page.waitForFileChooser(),
      this.press('Attach photos or files'),
    ])
    await chooser.accept([files].flat())
    await this.sendText(caption)
  }

  /**
   * Waits until the open chat shows `count` images, then returns the width, height and base64
   * content of each stored image.
   */
  async storedImages(count) {
    const areImagesShown = (count) => {
      const images = [...document.querySelectorAll('.image-frame img:not(.blurred)')]
      return images.length === count && images.every((image) => image.naturalWidth > 0)
    }
    await this.until(areImagesShown, count)
    return this.page.evaluate(async () => {
      const database = await new Promise(
        (resolve) => (indexedDB.open('roost').onsuccess = ({ target }) => resolve(target.result)),
      )
      const files = database.transaction('files').objectStore('files').getAll()
      await new Promise((resolve) => (files.onsuccess = resolve))
      database.close()
      return Promise.all(
        files.result.map(async ({ bytes }) => {
          const { width, height } = await createImageBitmap(new Blob([bytes]))
          return {
            width,
            height,
            bytes: btoa(bytes.reduce((text, byte) => text + String.fromCharCode(byte), '')),
          }
        }),
      )
    })
  }

  /** Waits until the last message with this text has the status "Sent", "Delivered" or "Read". */
  async waitForStatus(text, status) {
    const hasStatus = (text, status) => {
      const bubbles = [...document.querySelectorAll('.outgoing .bubble')].filter((bubble) =>
        bubble.innerText.includes(text),
      )
      return bubbles.at(-1)?.querySelector('.tick')?.getAttribute('aria-label') === status
    }
    await this.until(hasStatus, text, status)
  }

  /**
   * Waits for the last of `texts`, then asserts that the open chat has exactly these messages, in
   * order.
   */
  async expectTranscript(texts) {
    await this.until(
      (text) =>
        [...document.querySelectorAll('.bubble > p')].some(
          (element) => element.firstChild.textContent === text,
        ),
      texts.at(-1),
    )
    assert.deepEqual(
      await this.page.$$eval('.bubble > p', (elements) =>
        elements.map((element) => element.firstChild.textContent),
      ),
      texts,
    )
  }

  /** Emulates the light or dark color scheme, with reduced motion. */
  async setColorScheme(scheme) {
    const features = { 'prefers-color-scheme': scheme, 'prefers-reduced-motion': 'reduce' }
    await this.page.emulateMediaFeatures(
      Object.entries(features).map(([name, value]) => ({ name, value })),
    )
  }

  /**
   * Asserts that axe finds no serious or critical violations. Dark mode is checked only for
   * contrast.
   */
  async checkAccessibility() {
    if (!(await this.page.evaluate(() => 'axe' in window))) await this.page.evaluate(axe.source)
    for (const [scheme, options] of [
      ['dark', { runOnly: ['color-contrast'] }],
      ['light', {}],
    ]) {
      await this.setColorScheme(scheme)
      const { violations } = await this.page.evaluate(
        (options) => window.axe.run({ ...options, resultTypes: ['violations'] }),
        options,
      )
      const seriousViolations = violations.filter(
        ({ impact }) => impact === 'serious' || impact === 'critical',
      )
      assert.deepEqual(
        seriousViolations.flatMap(({ id, nodes }) =>
          nodes.map(({ html }) => `${scheme}, ${id}: ${html}`),
        ),
        [],
      )
    }
  }

  /** Runs `start`, waits for the download that it triggers, and returns the file's path. */
  async download(directory, start) {
    const session = await browser.target().createCDPSession()
    await session.send('Browser.setDownloadBehavior', {
      behavior: 'allowAndName',
      browserContextId: this.page.browserContext().id,
      downloadPath: directory,
      eventsEnabled: true,
    })
    const name = new Promise((resolve) =>
      session.on(
        'Browser.downloadProgress',
        ({ state, guid }) => state === 'completed' && resolve(guid),
      ),
    )
    await start()
    return path.join(directory, await name)
  }

  /**
   * Checks the accessibility of the current screen. If SCREENSHOT_DIR is set, also takes
   * screenshots in both color schemes, at phone and desktop width.
   */
  async review(name) {
    await this.checkAccessibility()
    if (!process.env.SCREENSHOT_DIR) return
    const viewport = this.page.viewport()
    for (const { width, height } of [PHONE, DESKTOP]) {
      await this.page.setViewport({ ...viewport, width, height })
      for (const scheme of ['dark', 'light']) {
        await this.setColorScheme(scheme)
        await this.screenshot(`${name}-${width}-${scheme}`)
      }
    }
    await this.page.setViewport(viewport)
  }

  async screenshot(file) {
    const directory = process.env.SCREENSHOT_DIR
    if (directory) await this.page.screenshot({ path: path.join(directory, `${file}.png`) })
  }
}
