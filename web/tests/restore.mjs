// Two devices of the SDK across a restoration from a backup: restore.mjs DIRECTORY USER CODE USER CODE URL...
//
// DIRECTORY gets the stores, each CODE links a device to its USER, and the URLs are the nodes for browsers. Each line of standard input
// names a step: `before` the backup, `after` the backup, and `restored`. The answer is the same word, when both devices are closed again.

import assert from 'node:assert/strict'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { open, textOf } from 'roost-client/node'

/** The longest wait for one event. */
const PATIENCE_MS = 120_000

const [directory, annId, annCode, bobId, bobCode, ...nodes] = process.argv.slice(2)

/** A device with its one chat. */
class Device {
  static async open(user, chat) {
    return Object.assign(new Device(), { user, chat, roost: await open(join(directory, `${user}.log`), nodes) })
  }

  messages() {
    return this.roost.messages(this.chat, 100)
  }

  async find(text) {
    return (await this.messages()).find(({ content }) => textOf(content) === text)
  }

  /** Returns when the server has accepted all drafts. */
  async send(...drafts) {
    for (const draft of drafts) {
      await this.roost.send(this.chat, draft)
      await this.until('an empty outbox', async () => (await this.roost.waiting()) === 0)
    }
  }

  sees(text) {
    return this.until(text, () => this.find(text))
  }

  async until(what, isDone) {
    for (const endMs = Date.now() + PATIENCE_MS; !(await isDone()); await sleep(20)) {
      if (Date.now() > endMs) assert.fail(`${this.user} has waited in vain for ${what}: ${JSON.stringify([this.roost.connection, await this.messages()])}`)
    }
  }
}

const contentOf = (name) => name.repeat(1_000)
const file = (name) => ({ is: 'file', name, content: new Blob([contentOf(name)], { type: 'text/plain' }) })

const STEPS = {
  async before(ann, bob) {
    await ann.roost.link(annId, annCode, 'restore')
    await bob.roost.link(bobId, bobCode, 'restore')
    await ann.send('early')
    await bob.sees('early')
    await bob.send('early answer')
    await ann.sees('early answer')
    bob.roost.close()
    await ann.send('waits in the backup')
    ann.roost.close()
  },

  async after(ann, bob) {
    await ann.send('delivered', 'seen and regretted', file('announced.txt'))
    await bob.sees('announced.txt')
    await bob.send({ is: 'text', text: 'late answer', replyTo: await bob.find('delivered') })
    await ann.sees('late answer')
    bob.roost.close()
    await ann.send('waits', 'misspelt', 'regretted', file('waiting.txt'), 'waits behind the file')
    await ann.send({ is: 'edit', text: 'edited', of: await ann.find('misspelt') }, { is: 'reaction', emoji: '👍', to: await ann.find('late answer') })
    for (const text of ['regretted', 'seen and regretted']) await ann.send({ is: 'deletion', of: await ann.find(text) })
    ann.roost.close()
  },

  async restored(ann, bob) {
    // A new message follows all that is sent again.
    await Promise.all([ann.send('last'), bob.send('last answer')])
    await Promise.all([bob.sees('last'), ann.sees('last answer')])
    const early = ['early', 'waits in the backup', 'delivered', 'deleted', 'announced.txt']
    const written = {
      [annId]: [...early, 'waits', 'edited', 'deleted', 'waiting.txt', 'waits behind the file', 'last'],
      [bobId]: ['early answer', 'late answer', 'last answer'],
    }
    for (const device of [ann, bob]) {
      const messages = await device.messages()
      const textsOf = (user) => messages.filter(({ author }) => author === user).map(({ content }) => textOf(content) || content.is)
      assert.deepEqual({ [annId]: textsOf(annId), [bobId]: textsOf(bobId) }, written, `the chat of ${device.user}: ${JSON.stringify(messages)}`)
      const { reply, reactions } = await device.find('late answer')
      assert.deepEqual([reply?.text, reactions], ['delivered', { [annId]: '👍' }])
    }
    for (const device of [ann, bob]) {
      await device.until('second ticks', async () => (await device.messages()).every(({ sent }) => !sent || sent.is === 'delivered' || sent.is === 'read'))
    }
    for (const name of ['announced.txt', 'waiting.txt']) {
      const message = await bob.find(name)
      await bob.roost.load(message)
      await bob.until(`the content of ${name}`, () => bob.roost.file(message))
      assert.equal(await (await bob.roost.file(message)).text(), contentOf(name))
    }
    for (const { roost } of [ann, bob]) roost.close()
  },
}

for await (const step of createInterface(process.stdin)) {
  await STEPS[step](await Device.open(annId, bobId), await Device.open(bobId, annId))
  console.log(step)
}
