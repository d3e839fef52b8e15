// Measures what encryption adds to the time from `send` to one tick in Chromium. Every recipient
// has two devices. `cargo xtask bench-encryption` runs `node encryption.mjs ROOST WEB_DIRECTORY`.

import { spawn } from 'node:child_process'
import { generateKeyPairSync, randomUUID, sign } from 'node:crypto'
import { once } from 'node:events'
import { cpSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import path from 'node:path'
import { createInterface } from 'node:readline'
import { open } from 'roost-sdk-js/node'

const GROUP_SIZE = 256
const TIMEOUT_MS = 600_000

const [, , binary, webDirectory] = process.argv
const directory = mkdtempSync(path.join(tmpdir(), 'roost-bench-'))
const file = (name) => path.join(directory, name)
const { publicKey, privateKey } = generateKeyPairSync('ed25519')

function token(sub) {
  const claims = { sub, aud: 'roost', exp: Math.floor(Date.now() / 1000) + 600, jti: randomUUID() }
  const parts = [{ alg: 'EdDSA' }, claims].map((part) => Buffer.from(JSON.stringify(part)))
  const input = parts.map((part) => part.toString('base64url')).join('.')
  return `${input}.${sign(null, Buffer.from(input), privateKey).toString('base64url')}`
}

/** Runs a program until `use` returns. `use` gets the first match of `pattern` in its output. */
async function withProcess(program, args, pattern, use) {
  const options = { cwd: directory, stdio: ['ignore', 'pipe', 'ignore'], timeout: TIMEOUT_MS }
  const child = spawn('sh', ['-c', 'exec "$@" 2>&1', 'sh', program, ...args], options)
  const exited = once(child, 'exit')
  try {
    for await (const line of createInterface(child.stdout)) {
      const match = pattern.exec(line)
      if (match) return await use(match[1])
    }
    throw new Error(`${program} has exited`)
  } finally {
    child.kill()
    await exited
  }
}

/** Adds a device, which then stays offline. Returns its user's id. */
async function addDevice(url, name, encryption) {
  const roost = await open(file(`${randomUUID()}.db`), [url], { encryption })
  const { user } = await roost.signInWithToken(token(name), randomUUID())
  roost.close()
  return user
}

/** Runs in the page. The two kinds of chat take turns. */
async function measure(senders) {
  const { open } = await import('./client.js')
  const chats = []
  for (const { encryption, token, others } of senders) {
    const roost = await open({ name: `${encryption}`, encryption })
    await roost.signInWithToken(token, 'browser')
    const { id, members } = await roost.createGroup('Group', others)
    if (members.length <= others.length) throw new Error('some members are missing')
    chats.push({ roost, encryption, to: 'a contact', id: others[0], times: [] })
    chats.push({ roost, encryption, to: `a group of ${members.length}`, id, times: [] })
  }
  for (let round = 0; round <= 30; round++)
    for (const { roost, encryption, id, times } of chats) {
      const start = performance.now()
      const { localId } = await roost.send(id, 'See you at noon')
      const message = await new Promise((resolve) => {
        const stop = roost.subscribe(async () => {
          const message = await roost.getMessage(id, localId)
          if (message.status.type !== 'queued') resolve([message, stop()][0])
        })
      })
      times.push(performance.now() - start)
      if (!message.messageRef || message.isEncrypted !== encryption) throw new Error('not sent')
      // The nodes finish their fan-out.
      await new Promise((resolve) => setTimeout(resolve, 300))
    }
  return chats.map(({ to, encryption, times: [first, ...times] }) => ({
    to,
    encryption,
    'first, ms': Math.round(first),
    'median, ms': Number(times.sort((a, b) => a - b)[times.length / 2].toFixed(1)),
  }))
}

async function run(url) {
  const senders = []
  for (const encryption of [false, true]) {
    const users = []
    for (let number = 0; number < GROUP_SIZE; number++) {
      users.push(await addDevice(url, `${encryption}-${number}`, encryption))
      if (number > 0) await addDevice(url, `${encryption}-${number}`, encryption)
    }
    senders.push({ encryption, token: token(`${encryption}-0`), others: users.slice(1) })
  }
  const script = `const result = await (${measure})(${JSON.stringify(senders)}).catch(String)
    console.log('result ' + btoa(JSON.stringify(result)))`
  writeFileSync(file('web/bench.js'), script)
  writeFileSync(file('web/bench.html'), '<script type="module" src="bench.js"></script>')
  const flags = ['--headless', '--no-sandbox', '--disable-gpu', '--enable-logging=stderr']
  const args = [...flags, `--user-data-dir=${file('profile')}`, `${url}/bench.html`]
  return withProcess(process.env.CHROMIUM ?? 'chromium', args, /"result (\S+)"/, (result) =>
    JSON.parse(atob(result)),
  )
}

try {
  writeFileSync(file('jwks.json'), JSON.stringify({ keys: [publicKey.export({ format: 'jwk' })] }))
  cpSync(webDirectory, file('web'), { recursive: true })
  const args = ['dev', '--base-port=17400', '--web', file('web'), '--app-jwks', file('jwks.json')]
  const result = await withProcess(binary, args, /The web app is at (http[\w:/.]+\d)/, run)
  if (!Array.isArray(result)) throw new Error(result)
  console.table(result)
} finally {
  rmSync(directory, { recursive: true, maxRetries: 10 })
}
