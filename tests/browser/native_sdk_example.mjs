// One of the native SDK's example clients signs up, writes while offline, is killed, and then chats
// with the web app.
//
//     node native_sdk_example.mjs URL ANN BOB LAUNCHER

import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { createInterface } from 'node:readline'
import { readResponse, runTest, TestUser } from './app_driver.mjs'

const [, , url, ann, bobPhone, launcher] = process.argv
const cwd = mkdtempSync(`${tmpdir()}/roost-example-`)
process.on('exit', () => rmSync(cwd, { recursive: true }))

function start() {
  const args = [process.env.ROOST_CLIENT_URL, ann, bobPhone]
  const child = spawn(launcher, args, { cwd, stdio: ['pipe', 'pipe', 'inherit'] })
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]()
  const expect = async (pattern) => {
    for (let line = await lines.next(); !pattern.test(line.value); line = await lines.next())
      assert.ok(!line.done, `the client exited before it printed ${pattern}`)
  }
  return { child, expect, enter: (line) => child.stdin.write(`${line}\n`) }
}

await runTest(async () => {
  let client = start()
  await client.expect(/Enter the PIN/)
  const pin = await readResponse(`${ann} `)
  client.enter(pin === '000000' ? '111111' : '000000')
  await client.expect(/Wrong PIN/)
  client.enter(pin)
  await client.expect(/Signed in/)
  console.log('kill the node')
  await readResponse('killed')
  client.enter('Hello')
  await client.expect(/Hello queued/i)
  client.child.kill('SIGKILL')
  await once(client.child, 'exit')
  console.log('start the node')
  await readResponse('started')

  const bob = await TestUser.launch('Bob', bobPhone, url)
  await bob.signUp()
  client = start()
  await client.expect(/Hello delivered/i)
  await bob.accept('Hello')
  await client.expect(/Hello read/i)
  await bob.sendText('Welcome back')
  await client.expect(/Welcome back/)
  client.enter('Thanks')
  await bob.expectTranscript(['Hello', 'Welcome back', 'Thanks'])
  await bob.waitForStatus('Welcome back', 'Read')
  client.child.stdin.end()
  assert.deepEqual(await once(client.child, 'exit'), [0, null])
})
