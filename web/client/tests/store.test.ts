import assert from 'node:assert/strict'
import { appendFile, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { after, test } from 'node:test'
import 'fake-indexeddb/auto'
import type { Message, Store } from '../src/core/store.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { openLog } from '../src/log.js'

const directory = await mkdtemp(join(tmpdir(), 'roost-store-'))
after(() => rm(directory, { recursive: true }))

const message = (chat: string, order: number): Message => ({
  chat,
  order,
  id: `${order}`,
  author: chat,
  isMine: false,
  atMs: order,
  content: { is: 'text', text: `text ${order}` },
})

const orders = async (store: Store, range: Parameters<Parameters<Parameters<Store['read']>[0]>[0]['scan']>[1]) =>
  (await store.read((rows) => rows.scan('messages', range))).map(({ chat, order }) => `${chat}${order}`)

const stores: Record<string, (name: string) => Promise<Store>> = {
  IndexedDB: (name) => openIndexedDb(name),
  'log file': (name) => openLog(join(directory, name)),
}

for (const [kind, open] of Object.entries(stores)) {
  test(`${kind}: rows are found by their keys, in order`, async () => {
    const store = await open('order')
    await store.write(async (rows) => {
      for (const order of [3, 1, 20, 2]) rows.put('messages', message('b', order))
      rows.put('messages', message('a', 9))
      rows.put('messages', message('c', 9))
    })
    assert.deepEqual(await orders(store, { first: ['b'], last: ['b', Infinity] }), ['b1', 'b2', 'b3', 'b20'])
    const back = { first: ['b'], last: ['b', 19], isBackwards: true, limit: 2 }
    assert.deepEqual(await orders(store, back), ['b3', 'b2'])
    const rest = await store.write(async (rows) => {
      for (const order of [1, 2]) rows.delete('messages', ['b', order])
      return rows.scan('messages', { first: ['b'], last: ['b', 3], limit: 1 })
    })
    assert.deepEqual(rest, [message('b', 3)])
    store.close()
  })

  test(`${kind}: a transaction that fails changes nothing`, async () => {
    const store = await open('atomic')
    const failing = store.write(async (rows) => {
      rows.put('messages', message('a', 1))
      assert.equal((await rows.get('messages', ['a', 1]))?.order, 1)
      throw new Error('no')
    })
    await assert.rejects(failing, /no/)
    assert.deepEqual(await orders(store, {}), [])
    store.close()
  })

  test(`${kind}: what was written is there after it was opened again`, async () => {
    const store = await open('durable')
    await store.write(async (rows) => {
      rows.put('messages', message('a', 1))
      rows.put('messages', message('a', 2))
      rows.put('files', { chat: 'a', order: 2, content: new Blob(['a lake'], { type: 'image/png' }) })
    })
    await store.write(async (rows) => rows.delete('messages', ['a', 1]))
    store.close()
    const again = await open('durable')
    assert.deepEqual(await orders(again, {}), ['a2'])
    const file = await again.read((rows) => rows.get('files', ['a', 2]))
    assert.equal(file?.content.type, 'image/png')
    assert.equal(await (file?.content as Blob).text(), 'a lake')
    await again.erase()
    assert.deepEqual(await orders(again, {}), [])
    again.close()
  })
}

test('log file: a record that a crash has cut off is removed, and damage is an error', async () => {
  const path = join(directory, 'torn')
  const store = await openLog(path)
  await store.write(async (rows) => rows.put('messages', message('a', 1)))
  await store.write(async (rows) => rows.put('messages', message('a', 2)))
  store.close()
  const whole = await readFile(path)
  await appendFile(path, whole.subarray(0, 20))
  const again = await openLog(path)
  await again.write(async (rows) => rows.put('messages', message('a', 3)))
  assert.deepEqual(await orders(again, {}), ['a1', 'a2', 'a3'])
  again.close()
  await appendFile(path, new Uint8Array(64))
  const zeroed = await openLog(path)
  assert.deepEqual(await orders(zeroed, {}), ['a1', 'a2', 'a3'])
  zeroed.close()
  for (const damaged of [2, 20]) {
    await writeFile(path, whole.map((byte, at) => (at === damaged ? byte ^ 1 : byte)))
    await assert.rejects(openLog(path), /damaged at byte 0/)
  }
})
