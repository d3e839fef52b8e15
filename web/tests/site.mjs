// The site of docs/examples runs, and its users chat in <roost-chat>: site.mjs URL SITE
//
// The nodes trust the keys and pages of the URL SITE. The environment has the TOKEN of a service that may make users and groups.

import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import path from 'node:path'
import { Person, play } from './people.mjs'

const [, , ROOST, SITE] = process.argv
const program = path.join(import.meta.dirname, '../../docs/examples/site/site.mjs')
const site = spawn('node', [program], { env: { ...process.env, ROOST, SITE }, stdio: ['ignore', 'pipe', 'inherit'] })
process.on('exit', () => site.kill('SIGKILL'))

/** Posts a form of the site, and waits for the next page. */
const submit = (person, button) => Promise.all([person.page.waitForNavigation(), person.press(button)])

async function logIn(person, id) {
  await person.page.locator('[name="id"]').fill(id)
  await person.page.locator('[name="password"]').fill('roses')
  await submit(person, 'Log in')
}

const shown = (person) => person.page.$eval('roost-chat >>> .page', (page) => page.innerText)
const sees = (person, text) => person.until((text) => document.querySelector('roost-chat').shadowRoot?.querySelector('.page').innerText.includes(text), text)

/** Puppeteer does not notice by itself what appears in a shadow root. */
const finds = (person, selector) => person.until((selector) => document.querySelector('roost-chat').shadowRoot?.querySelector(selector), selector)

async function click(person, selector) {
  await finds(person, selector)
  await person.page.locator(`roost-chat >>> ${selector}`).click()
}

async function say(person, text) {
  await click(person, 'textarea')
  await person.page.keyboard.type(`${text}\n`)
}

/** How many devices the settings show. */
async function devices(person) {
  for (const words of ['Settings and account', 'Devices']) await person.press(words)
  await sees(person, 'This browser')
  return (await person.page.$$('roost-chat >>> .room .row')).length
}

await play(async () => {
  assert.match(String(await Promise.race([once(site.stdout, 'data'), once(site, 'exit')])), /The site is at/)
  const ann = await Person.arrive('Ann', '', SITE)
  await logIn(ann, 'ann')
  await sees(ann, 'The garden club')
  const outside = () => ann.page.evaluate(() => [location.href, document.title, history.length, document.styleSheets.length])
  const before = await outside()
  await ann.page.locator('button[value="user:bob"]').click()
  await say(ann, 'Are the roses out?')
  await finds(ann, '.bubble [aria-label="Safe on the server"]')

  const bob = await Person.arrive('Bob', '', SITE)
  await logIn(bob, 'bob')
  await sees(bob, 'Are the roses out?')
  await click(bob, 'a[href="#chat/user.ann"]')
  await bob.press('Accept')
  await say(bob, 'Since Monday')
  await sees(ann, 'Since Monday')
  await sees(bob, 'Ann Archer')
  await click(ann, 'a[href="#chat/group.app.garden"]')
  await sees(ann, 'Cleo')
  assert.doesNotMatch(await shown(ann), /user\.|group\./)
  assert.deepEqual(await outside(), before)

  await ann.page.reload()
  await sees(ann, 'Since Monday')
  assert.equal(await devices(ann), 1)

  // Cleo uses Ann's browser. The list with the group is drawn from the whole store.
  await submit(ann, 'Log out')
  await logIn(ann, 'cleo')
  await sees(ann, 'The garden club')
  assert.doesNotMatch(await shown(ann), /Monday|roses/)

  // Signing out deletes the device. A token with another signature adds none, and a node that is away is said.
  const chat = await ann.page.$('roost-chat')
  await chat.evaluate((chat) => chat.signOut())
  await sees(ann, 'This browser is signed out')
  await ann.page.setOfflineMode(true)
  await chat.evaluate((chat) => chat.setAttribute('token', chat.getAttribute('token').replace(/[^.]+$/, 'A'.repeat(86))))
  await sees(ann, 'The chat has no connection')
  await ann.page.setOfflineMode(false)
  await sees(ann, 'The chat could not sign you in')
})
