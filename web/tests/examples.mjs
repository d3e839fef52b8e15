// The examples of docs/WEB.md run exactly as printed: examples.mjs URL PHONE PHONE DIRECTORY
//
// DIRECTORY is what the node at URL serves.

import assert from 'node:assert/strict'
import { spawn, spawnSync } from 'node:child_process'
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import path from 'node:path'
import { annAndBob, play } from './people.mjs'

const [, , url, , , served] = process.argv
const page = readFileSync(path.join(import.meta.dirname, '../../docs/WEB.md'), 'utf8')

/** The block of code that follows the file's name. */
function printed(file) {
  const [, code] = new RegExp(`\`${file}\`[^\`]*\n\`\`\`\\w+\n(.*?)\`\`\``, 's').exec(page) ?? []
  assert.ok(code, `docs/WEB.md has no ${file}`)
  return code
}

const home = mkdtempSync(path.join(tmpdir(), 'roost-bot-'))
let bot
process.on('exit', () => {
  bot?.kill('SIGKILL')
  rmSync(home, { recursive: true, maxRetries: 3 })
})

const codeOf = async (person) => (await person.linkCode()).replaceAll(' ', '')

await play(async () => {
  const [ann, bob] = await annAndBob()

  writeFileSync(path.join(home, 'bot.mjs'), printed('bot.mjs'))
  const [archive] = /roost-client-\d\S+\.tgz/.exec(page)
  const install = ['install', '--no-audit', '--no-fund', '--prefix', home, `${url}/${archive}`]
  assert.equal(spawnSync('npm', install, { stdio: ['ignore', 'ignore', 'inherit'] }).status, 0)
  bot = spawn('node', ['bot.mjs', url, ann.phone, await codeOf(ann)], { cwd: home, stdio: ['ignore', 'inherit', 'inherit'] })

  for (const file of ['page.html', 'page.js']) writeFileSync(path.join(served, file), printed(file))
  const code = await codeOf(bob)
  const window = await bob.page.browserContext().newPage()
  window.on('dialog', (dialog) => (console.error(dialog.message()), dialog.accept()))
  await window.goto(`${url}/page.html`)
  await window.locator('[name="user"]').fill(bob.phone)
  await window.locator('[name="code"]').fill(code)
  await window.locator('#start button').click()
  await window.locator('[name="to"]').fill(ann.phone)
  await window.locator('[name="text"]').fill('Good morning')
  await window.locator('#write button').click()
  await window.waitForFunction(() => document.body.innerText.includes('You said: Good morning'))
  const lines = await window.$$eval('li', (all) => all.map((each) => each.textContent.trim()))
  assert.equal(lines.length, 2, lines.join('; '))
})
