// Runs the commands in docs/examples/marketplace/README.md, with only the ports changed, and checks
// their output. Then uses the example's backend to test the hook, reports and service files in the
// web app.
//
//     node marketplace.mjs ROOST_BINARY WEB_DIRECTORY WORK_DIRECTORY BASE_PORT BACKEND_PORT

import assert from 'node:assert/strict'
import { execFile, spawn } from 'node:child_process'
import { once } from 'node:events'
import { cpSync, readFileSync, writeFileSync } from 'node:fs'
import path from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { promisify } from 'node:util'
import { runTest, TestUser } from './app_driver.mjs'

const [, , binary, webDirectory, cwd, basePort, backendPort] = process.argv
const ports = { 7701: Number(basePort) + 301, 8080: backendPort }
const read = (file) =>
  readFileSync(path.join(cwd, file), 'utf8').replace(/\b(7701|8080)\b/g, (port) => ports[port])

cpSync(path.join(import.meta.dirname, '../../docs/examples/marketplace'), cwd, { recursive: true })
writeFileSync(path.join(cwd, 'backend.mjs'), read('backend.mjs'))
const [startCommand, commands, expected] = [
  ...read('README.md').matchAll(/```\w+\n(.*?)```/gs),
].map((match) => match[1])

const devArgs = [
  ...startCommand.trim().split(' ').slice(1),
  '--base-port',
  basePort,
  '--web',
  webDirectory,
]
const cluster = spawn(binary, devArgs, { cwd, stdio: ['ignore', 'pipe', 'inherit'] })
const exited = once(cluster, 'exit')
let clusterOutput = ''
cluster.stdout.on('data', (data) => {
  clusterOutput += data
})

async function until(probe) {
  for (let attempt = 0; attempt < 1200; attempt++) {
    const result = probe()
    if (result) return result
    await sleep(50)
  }
  assert.fail(`timed out waiting for ${probe}`)
}

async function runExample() {
  await until(() => clusterOutput.includes('The web app is at'))
  const script = `roost() { "$0" "$@"; }\n${commands}\nprintf '%s %s %s' "$TOKEN" "$SECRET" "$HOOK_SECRET" >secrets`
  const { stdout } = await promisify(execFile)('sh', ['-ec', script, binary], { cwd })
  assert.equal(stdout, expected)
  const [TOKEN, SECRET, HOOK_SECRET] = readFileSync(path.join(cwd, 'secrets'), 'utf8').split(' ')
  Object.assign(process.env, { TOKEN, SECRET, HOOK_SECRET })
}

async function reportInBrowser() {
  const { api, inbox, ROOST } = await import(path.join(cwd, 'backend.mjs'))
  const bob = await TestUser.launch('Bob', '+4915100000002', ROOST)
  // A development cluster fills in the PIN, so there is nothing to type.
  await bob.signUp('Bob', () => '')
  const photo = new Blob([readFileSync(path.join(cwd, 'cup.jpg'))], { type: 'image/jpeg' })
  const file = await api('POST', 'files?name=cup.jpg', photo)
  await api('POST', 'broadcasts', { id: '1', to: [bob.phone], text: 'Free cups', file })
  await bob.openChat('Free cups')
  await bob.until(() => document.querySelector('.bubble img')?.naturalWidth === 400)

  await bob.sendText('Write to bob@example.com')
  await bob.waitForText('Not sent: Please do not share email addresses')
  await bob.review('rejected-by-hook')

  const sendReport = async (label, reason) => {
    await bob.page.locator(`label ::-p-text(${label})`).click()
    await bob.review(`report-${reason}`)
    await bob.press('Send report')
    await bob.waitForText('Report sent')
    await bob.review('report-sent')
    await bob.page.locator('dialog button').click()
    await bob.page.waitForSelector('.details', { hidden: true })
    return until(() => [...inbox.values()].find((event) => event.reason === reason))
  }
  await bob.page.locator('.bubble p').click({ button: 'right' })
  await bob.press('Report')
  const { by, user, unverified_message: message } = await sendReport('Spam', 'spam')
  assert.deepEqual(
    [by, user, message.text, message.file_name],
    [bob.phone, 'market', 'Free cups', 'cup.jpg'],
  )

  await bob.page.goto(`${ROOST}/#info/market`)
  await bob.press('Report')
  await bob.page.locator('label ::-p-text(Also block)').click()
  assert.equal((await sendReport('Scam', 'fraud')).unverified_message, undefined)
  await bob.waitForText('Unblock')
}

await runTest(async () => {
  try {
    await runExample()
    await reportInBrowser()
  } finally {
    cluster.kill('SIGINT')
    await exited
  }
})
