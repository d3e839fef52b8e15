import assert from 'node:assert/strict'
import { spawnSync } from 'node:child_process'
import { mkdtemp, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { after, test } from 'node:test'
import 'fake-indexeddb/auto'
import type { Message, Store } from '../src/core/store.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { markSharedNames } from '../src/people.js'
import { openSqlite } from '../src/sqlite.js'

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
  SQLite: async (name) => openSqlite(join(directory, name)),
}

test('only a contact or a service makes a name ambiguous', async () => {
  const store = await openIndexedDb('names')
  const people = await store.write(async (rows) => {
    rows.put('people', { id: '+1', name: 'Anna', atMs: 0, isContact: true })
    rows.put('people', { id: '+2', name: 'anna', atMs: 0 })
    rows.put('people', { id: '+3', name: 'Tom', atMs: 0, isContact: true })
    rows.put('people', { id: '+4', name: 'T.o.m', atMs: 0, isContact: true })
    await markSharedNames(rows)
    return rows.scan('people')
  })
  assert.deepEqual(people.filter((it) => it.isNameShared).map(({ id }) => id), ['+2', '+3', '+4'])
})

for (const [kind, open] of Object.entries(stores)) {
  test(`${kind}: rows are found by their keys, in order`, async () => {
    const store = await open('order')
    await store.write(async (rows) => {
      for (const order of [3, 1, 20, 2]) rows.put('messages', message('b', order))
      rows.put('messages', message('a', 9))
      rows.put('messages', message('c', 9))
    })
    assert.deepEqual(await orders(store, { first: ['b'], last: ['b', Infinity] }), ['b1', 'b2', 'b3', 'b20'])
    assert.deepEqual(await orders(store, { last: ['b'] }), ['a9'])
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
      rows.put('files', { chat: 'a', order: 2, bytes: Buffer.from('a lake') })
    })
    await store.write(async (rows) => rows.delete('messages', ['a', 1]))
    store.close()
    const again = await open('durable')
    assert.deepEqual(await orders(again, {}), ['a2'])
    const file = await again.read((rows) => rows.get('files', ['a', 2]))
    assert.equal(new TextDecoder().decode(file?.bytes), 'a lake')
    await again.erase()
    assert.deepEqual(await orders(again, {}), [])
    again.close()
  })
}

test('SQLite: the file is private, and one program at a time opens it', async () => {
  const path = join(directory, 'private')
  const store = openSqlite(path)
  assert.equal((await stat(path)).mode & 0o777, 0o600)
  assert.throws(() => openSqlite(path), /in use by another program/)
  const read = `new (require('node:sqlite').DatabaseSync)(process.argv[1]).exec('SELECT * FROM chats')`
  assert.match(spawnSync(process.execPath, ['-e', read, path]).stderr.toString(), /locked/)
  store.close()
  await writeFile(path, 'something else'.repeat(100))
  assert.throws(() => openSqlite(path), /cannot open/)
})

test('SQLite: a deleted row leaves neither its content nor its size in any file', async () => {
  const store = openSqlite(join(directory, 'deletion'))
  await store.write(async (rows) => rows.put('files', { chat: 'a', order: 1, bytes: Buffer.from('secret'.repeat(1e6)) }))
  await store.write(async (rows) => rows.delete('files', ['a', 1]))
  for (const name of (await readdir(directory)).filter((name) => name.startsWith('deletion'))) {
    const bytes = await readFile(join(directory, name))
    assert.ok(!bytes.includes('secret') && bytes.length < 1e6, name)
  }
  store.close()
})
