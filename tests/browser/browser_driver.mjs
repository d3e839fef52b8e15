// A common driver for Chromium, Firefox and WebKit: open a URL, reload, evaluate a function and
// take a screenshot.
//
// Each browser is a separate process with its own storage. WebKit's automation sessions behave like
// Safari's private mode.

import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createRequire } from 'node:module'
import { createServer } from 'node:net'
import path from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'

const require = createRequire(
  path.join(process.env.ROOST_MODULES ?? import.meta.dirname, 'package.json'),
)

const TIMEOUT_MS = 60_000

export async function launch(engine, { width, height }) {
  return engine === 'webkit'
    ? launchWebKit(width, height)
    : launchWithPuppeteer(engine, width, height)
}

async function launchWithPuppeteer(engine, width, height) {
  const chromium = {
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    args: [
      ...(process.getuid() === 0 ? ['--no-sandbox'] : []),
      '--lang=en',
      '--disable-gpu',
      '--disable-background-networking',
      '--disable-component-update',
    ],
  }
  const firefox = {
    browser: 'firefox',
    executablePath: process.env.FIREFOX ?? '/usr/bin/firefox-esr',
  }
  const browser = await require('puppeteer-core').launch({
    ...(engine === 'firefox' ? firefox : chromium),
    timeout: TIMEOUT_MS,
    defaultViewport: { width, height },
  })
  const page = await browser.newPage()
  page.setDefaultTimeout(TIMEOUT_MS)
  return {
    goto: (url) => page.goto(url),
    reload: () => page.reload(),
    run: (fn, ...values) => page.evaluate(fn, ...values),
    screenshot: () => page.screenshot(),
    close: () => browser.close(),
  }
}

/** Drives WebKitGTK over W3C WebDriver, on its own X display. */
async function launchWebKit(width, height) {
  const display = spawn(
    'Xvfb',
    ['-displayfd', '1', '-nolisten', 'tcp', '-screen', '0', '1400x1000x24'],
    { stdio: ['ignore', 'pipe', 'ignore'] },
  )
  process.on('exit', () => display.kill())
  const [displayNumber] = await once(display.stdout, 'data')
  const port = await freePort()
  const env = {
    ...process.env,
    DISPLAY: `:${Number(displayNumber)}`,
    WEBKIT_DISABLE_COMPOSITING_MODE: '1',
    NO_AT_BRIDGE: '1',
    LANGUAGE: 'en_US',
  }
  const driver = spawn('WebKitWebDriver', [`--port=${port}`], {
    detached: true,
    stdio: 'ignore',
    env,
  })
  process.on('exit', () => process.kill(-driver.pid, 'SIGKILL'))
  const call = async (method, route, body) => {
    const request = {
      method,
      body: body && JSON.stringify(body),
      signal: AbortSignal.timeout(TIMEOUT_MS),
    }
    const { value } = await (await fetch(`http://127.0.0.1:${port}${route}`, request)).json()
    if (value?.error) throw new Error(`${value.error}: ${value.message}`)
    return value
  }
  for (
    let attempt = 0;
    attempt < 300 && !(await call('GET', '/status').catch(() => false));
    attempt++
  )
    await sleep(100)
  const { sessionId } = await call('POST', '/session', { capabilities: {} })
  const command = (route, body = {}) => call('POST', `/session/${sessionId}${route}`, body)
  await command('/window/rect', { width, height })
  return {
    goto: (url) => command('/url', { url }),
    reload: () => command('/refresh'),
    run: (fn, ...args) =>
      command('/execute/sync', { script: `return (${fn})(...arguments)`, args }),
    async screenshot() {
      // Start an animation because the driver responds only after the next repaint.
      await command('/execute/sync', {
        script: 'document.body.animate({ opacity: [0.999, 1] }, 2_000)',
        args: [],
      })
      return Buffer.from(await call('GET', `/session/${sessionId}/screenshot`), 'base64')
    },
    close: () => call('DELETE', `/session/${sessionId}`),
  }
}

async function freePort() {
  const server = createServer().listen(0, '127.0.0.1')
  await once(server, 'listening')
  const { port } = server.address()
  await once(server.close(), 'close')
  return port
}
