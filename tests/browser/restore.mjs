// Tests two SDK devices across a restore from a backup.
// Usage: restore.mjs DIRECTORY USER CODE USER CODE URL...
//
// The stores are created in DIRECTORY, each CODE links a device to its USER, and the URLs are the
// nodes' web endpoints. Each line on stdin names a step: `before` the backup, `after` the backup,
// or `restored`. The script echoes the step once both devices are closed again.

import assert from 'node:assert/strict'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { getText, open } from 'roost-sdk-js/node'

/** Timeout for each wait. */
const TIMEOUT_MS = 120_000

const [directory, annId, annCode, bobId, bobCode, ...nodes] = process.argv.slice(2)

/** A device with a single chat. */
class Device {
  static async open(user, chat) {
    return Object.assign(new Device(), {
      user,
      chat,
      roost: await open(join(directory, `${user}.log`), nodes),
    })
  }

  messages() {
    return this.roost.getMessages(this.chat, 100)
  }

  async find(text) {
    return (await this.messages()).find(({ content }) => getText(content) === text)
  }

  /** Resolves once the server has accepted all drafts. */
  async send(...drafts) {
    for (const draft of drafts) {
      await this.roost.send(this.chat, draft)
      assert.ok(await this.roost.flush(TIMEOUT_MS), `${this.user} timed out sending`)
    }
  }

  waitForText(text) {
    return this.until(text, () => this.find(text))
  }

  async until(description, isDone) {
    for (const deadlineMs = Date.now() + TIMEOUT_MS; !(await isDone()); await sleep(20)) {
      if (Date.now() > deadlineMs)
        assert.fail(
          `${this.user} timed out waiting for ${description}: ` +
            `${JSON.stringify([this.roost.connection, await this.messages()])}`,
        )
    }
  }
}

const fileContent = (name) => name.repeat(1_000)
const file = (name) => ({
  type: 'file',
  name,
  content: new Blob([fileContent(name)], { type: 'text/plain' }),
})

const STEPS = {
  async before(ann, bob) {
    await ann.roost.linkDevice(annId, annCode, 'restore')
    await bob.roost.linkDevice(bobId, bobCode, 'restore')
    await ann.send('early')
    await bob.waitForText('early')
    await bob.send('early reply')
    await ann.waitForText('early reply')
    bob.roost.close()
    await ann.send('queued before the backup')
    ann.roost.close()
  },

  async after(ann, bob) {
    await ann.send('delivered', 'deleted after delivery', file('announced.txt'))
    await bob.waitForText('announced.txt')
    await bob.send({ type: 'text', text: 'late reply', replyTo: await bob.find('delivered') })
    await ann.waitForText('late reply')
    bob.roost.close()
    await ann.send(
      'queued',
      'misspelled',
      'deleted before delivery',
      file('queued.txt'),
      'queued after the file',
    )
    await ann.send(
      { type: 'edit', text: 'edited', target: await ann.find('misspelled') },
      { type: 'reaction', emoji: '👍', target: await ann.find('late reply') },
    )
    for (const text of ['deleted before delivery', 'deleted after delivery'])
      await ann.send({ type: 'deletion', target: await ann.find(text) })
    ann.roost.close()
  },

  async restored(ann, bob) {
    // New messages are ordered after all resent ones, so their arrival shows that resending has
    // finished.
    await Promise.all([ann.send('last'), bob.send('last reply')])
    await Promise.all([bob.waitForText('last'), ann.waitForText('last reply')])
    const earlyTexts = [
      'early',
      'queued before the backup',
      'delivered',
      'deleted',
      'announced.txt',
    ]
    const expectedTexts = {
      [annId]: [
        ...earlyTexts,
        'queued',
        'edited',
        'deleted',
        'queued.txt',
        'queued after the file',
        'last',
      ],
      [bobId]: ['early reply', 'late reply', 'last reply'],
    }
    for (const device of [ann, bob]) {
      const messages = await device.messages()
      const textsBy = (user) =>
        messages
          .filter(({ author }) => author === user)
          .map(({ content }) => getText(content) || content.type)
      assert.deepEqual(
        { [annId]: textsBy(annId), [bobId]: textsBy(bobId) },
        expectedTexts,
        `the chat of ${device.user}: ${JSON.stringify(messages)}`,
      )
      const { reply, reactions } = await device.find('late reply')
      assert.deepEqual([reply?.text, reactions], ['delivered', { [annId]: '👍' }])
    }
    for (const device of [ann, bob]) {
      await device.until('delivery', async () =>
        (await device.messages()).every(
          ({ status }) => !status || status.type === 'delivered' || status.type === 'read',
        ),
      )
    }
    for (const name of ['announced.txt', 'queued.txt']) {
      const message = await bob.find(name)
      await bob.roost.download(message)
      await bob.until(`the content of ${name}`, () => bob.roost.getFile(message))
      assert.equal(await (await bob.roost.getFile(message)).text(), fileContent(name))
    }
    for (const { roost } of [ann, bob]) roost.close()
  },
}

for await (const step of createInterface(process.stdin)) {
  await STEPS[step](await Device.open(annId, bobId), await Device.open(bobId, annId))
  console.log(step)
}
