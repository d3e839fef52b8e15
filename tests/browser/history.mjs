// Moves chats to new browsers: with a typed code, with a QR code and with a file.
// Usage: history.mjs URL PHONE PHONE PHOTO
//
// Set HISTORY_MESSAGES to transfer more messages. The duration is printed but not checked.

import assert from 'node:assert/strict'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import path from 'node:path'
import { PHONE, readResponse, runTest, signUpAnnAndBob, TestUser } from './app_driver.mjs'

const [, , url, , , photo] = process.argv
const MESSAGES = Number(process.env.HISTORY_MESSAGES ?? 4_000)
const OLD_FRIEND = '+4915100000099'
const PASSPHRASE = 'wrens roost in hedges'

/** Writes an old chat into the store. Its file needs more parts than can wait on the server. */
function seedChat({ page, phone }) {
  const seed = async (me, chat, count) => {
    const roost = await (await import('/client.js')).open()
    const bytes = new Uint8Array(18 << 20).map((_, index) => index % 251)
    const file = { id: 'old', name: 'old.bin', sizeBytes: bytes.length, isDownloaded: true }
    const timestampMs = Date.now() - 86_400_000
    await roost.context.store.write(async (tx) => {
      for (let seq = 1; seq <= count; seq++) {
        const isOwn = seq % 2 === 0
        tx.put('messages', {
          chat,
          localId: seq,
          id: `old-${seq}`,
          author: isOwn ? me : chat,
          isOwn,
          timestampMs,
          messageRef: { incarnation: 1, seq },
          order: { incarnation: 0, seq },
          status: isOwn ? { type: 'delivered' } : undefined,
          content: {
            type: seq === 1 ? 'file' : 'text',
            text: `Old message ${seq}`,
            file: seq === 1 ? file : undefined,
          },
        })
      }
      tx.put('files', { chat, localId: 1, bytes })
      const state = { pinned: { isSet: true, changedMs: timestampMs } }
      tx.put('chats', { id: chat, timestampMs, localIdMax: count, state })
    })
    roost.close()
  }
  return page.evaluate(seed, phone, OLD_FRIEND, MESSAGES)
}

/** Returns a device's messages in order, the digests of its files, and its link secret. */
function readStore({ page }) {
  return page.evaluate(async () => {
    const result = (request) =>
      new Promise((resolve) => (request.onsuccess = () => resolve(request.result)))
    const database = await result(indexedDB.open('roost'))
    const rows = (table) => result(database.transaction(table).objectStore(table).getAll())
    const messages = (await rows('messages')).filter(({ chat }) => chat !== '~roost')
    messages.sort((a, b) => (a.chat + a.sortKey < b.chat + b.sortKey ? -1 : 1))
    const files = []
    for (const { bytes } of await rows('files'))
      files.push(new Uint8Array(await crypto.subtle.digest('SHA-256', bytes)).join())
    const link = (await rows('metadata')).find(({ name }) => name === 'linkSecret')
    database.close()
    return {
      chats: {
        messages: messages.map(({ id, content }) => `${id} ${content.text}`),
        files: files.sort(),
      },
      linkSecret: [...(link?.value.secret ?? [])],
    }
  })
}

async function expectSameChats(original, copy) {
  const { chats } = await readStore(original)
  assert.equal(chats.messages.length, MESSAGES + 5)
  assert.equal(chats.files.length, 2)
  assert.deepEqual((await readStore(copy)).chats, chats)
  await copy.page.waitForSelector('.chat-item [aria-label="Pinned"]')
}

/** The ids of the parts that have been uploaded and not deleted. */
const partsOnServer = new Set()

function trackParts({ page }) {
  page.on('response', (response) => {
    const [method, id] = [response.request().method(), response.url().split('/').at(-1)]
    if (method === 'PATCH' && response.ok()) partsOnServer.add(id)
    if (method === 'DELETE' && response.ok()) partsOnServer.delete(id)
  })
}

const digitsOf = ({ page }) =>
  page
    .locator('.notice-card .code')
    .map((code) => code.textContent)
    .wait()

async function typedCodeWithInterruptions(ann, bob) {
  let laptop = await TestUser.link(ann, url)
  await ann.waitForText('Send your chats to')
  await ann.review('history-question')
  await laptop.review('history-waiting')
  await ann.press('Continue')
  assert.equal(await digitsOf(ann), await digitsOf(laptop))
  await laptop.review('history-digits')
  // These reach the new device before the message that they refer to.
  await bob.selectFromMenu('Wrong chat', 'Delete')
  await bob.press('Delete for everyone')
  await bob.sendText('Before the first part')

  // The sender closes its tab during the second upload, so the transfer cannot finish.
  await laptop.press('They match')
  await laptop.waitForText('Receiving your chats')
  assert.equal(await digitsOf(ann), await digitsOf(laptop))
  const secondUpload = (async () => {
    for (const _ of [1, 2]) await ann.page.waitForResponse((response) => response.status() === 201)
  })()
  await ann.press('They match')
  await secondUpload
  await ann.page.close()
  await bob.sendText('During the transfer')
  ann = await ann.openTab()
  await laptop.until(() => document.querySelector('progress')?.value > 0)
  await laptop.page.close()
  await ann.waitForText('Sending chats to')
  await ann.review('history-progress')
  laptop = await laptop.openTab()
  // The node serves the code of the transfer and of its screens, so wait until both are loaded.
  await laptop.until(
    () =>
      performance.getEntriesByType('resource').filter(({ name }) => name.includes('/history-'))
        .length === 2,
  )
  console.log('kill the node')
  await readResponse('killed')
  await laptop.waitForText('Your chats are here')
  await ann.waitForText('Your chats are now also on')
  await ann.press('Close')
  console.log('start the node')
  await readResponse('started')

  await expectSameChats(ann, laptop)
  await laptop.openChat('During the transfer')
  await laptop.waitForText('This message was deleted')
  await laptop.page.waitForSelector('.image-frame img:not(.blurred)')
  await laptop.waitForStatus('Hello Bob', 'Read')
  await laptop.review('history-done')
  await laptop.page.close()
  return ann
}

async function qrCode(ann) {
  const code = (await ann.linkCode()).replaceAll(' ', '')
  const secret = Buffer.from((await readStore(ann)).linkSecret).toString('base64url')
  const phone = await TestUser.launch(
    'Ann',
    ann.phone,
    `${url}/#add/${ann.phone}/${code}/${secret}`,
    PHONE,
  )
  for (const device of [ann, phone]) trackParts(device)
  await phone.press('Continue')
  await ann.press('Send chats')
  const startMs = Date.now()
  await phone.until(
    () =>
      document.querySelector('progress')?.value > 0.5 || /are here/.test(document.body.textContent),
  )
  await phone.waitForText('Your chats are here')
  console.error(`transferred ${MESSAGES} messages and 18 MiB in ${Date.now() - startMs} ms`)
  await ann.press('Close')
  await expectSameChats(ann, phone)
  while (partsOnServer.size > 0) await phone.page.waitForResponse((response) => response.ok())
  await phone.page.close()
}

async function archiveFile(ann, directory) {
  for (const label of ['Settings and account', 'Chat history']) await ann.press(label)
  await ann.waitForText('Export to a file')
  await ann.review('history-panel')
  await ann.press('Export to a file')
  await ann.fill('Passphrase, at least 12 characters', PASSPHRASE)
  await ann.review('history-export')
  const archive = await ann.download(directory, () => ann.press('Export'))

  await ann.page.goto(`${url}/#`)
  const restored = await TestUser.link(ann, url)
  await ann.press('Do not send')
  await restored.waitForText('The transfer was stopped')
  assert.deepEqual((await readStore(restored)).chats.messages, [])
  await restored.press('Close')
  for (const label of ['Settings and account', 'Chat history']) await restored.press(label)
  const importFile = async (file, passphrase, result) => {
    const [chooser] = await Promise.all([
      restored.page.waitForFileChooser(),
      restored.press('Import from a file'),
    ])
    await chooser.accept([file])
    await restored.fill('Passphrase', passphrase)
    await restored.press('Import')
    await restored.waitForText(result)
  }
  await importFile(archive, 'wrong', 'The passphrase is wrong')
  await restored.review('history-import')
  await restored.press('Cancel')
  await importFile(archive, PASSPHRASE, 'Your chats were imported')
  await restored.page.goto(`${url}/#`)
  await expectSameChats(ann, restored)
}

await runTest(async () => {
  let [ann, bob] = await signUpAnnAndBob()
  await ann.startChat(bob.phone)
  await ann.sendText('Hello Bob')
  await bob.accept('Hello Bob')
  await bob.attach(photo, 'Coffee?')
  await bob.sendText('Wrong chat')
  await bob.waitForStatus('Wrong chat', 'Read')
  await ann.storedImages(1)
  await seedChat(ann)

  ann = await typedCodeWithInterruptions(ann, bob)
  await qrCode(ann)
  const directory = mkdtempSync(path.join(tmpdir(), 'roost-'))
  await archiveFile(ann, directory).finally(() => rmSync(directory, { recursive: true }))
})
