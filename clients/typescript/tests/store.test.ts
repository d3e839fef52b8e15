import assert from 'node:assert/strict'
import { spawnSync } from 'node:child_process'
import { mkdtemp, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { after, test } from 'node:test'
import { Views } from '../src/client/views.js'
import { withDerivedFields } from '../src/core/derived.js'
import { migrate } from '../src/core/migrations.js'
import {
  type MessageRow,
  type Store,
  setMetadata,
  type WriteTransaction,
} from '../src/core/store.js'
import { unreadIn } from '../src/core/unread.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { openSqlite } from '../src/sqlite.js'
import 'fake-indexeddb/auto'

const directory = await mkdtemp(join(tmpdir(), 'roost-store-'))
after(() => rm(directory, { recursive: true }))

const message = (chat: string, localId: number): MessageRow => ({
  chat,
  localId,
  id: `${localId}`,
  author: chat,
  isOwn: false,
  timestampMs: localId,
  content: { type: 'text', text: `text ${localId}` },
})

const keysIn = async (
  store: Store,
  range: Parameters<Parameters<Parameters<Store['read']>[0]>[0]['scan']>[1],
) =>
  (await store.read((tx) => tx.scan('messages', range))).map(
    ({ chat, localId }) => `${chat}${localId}`,
  )

const stores: Record<string, (name: string) => Promise<Store>> = {
  IndexedDB: (name) => openIndexedDb(name),
  SQLite: async (name) => openSqlite(join(directory, name)),
}

test("a name stands alone only if it is a contact's, and unlike any other contact's", async () => {
  const store = withDerivedFields(await openIndexedDb('names'), () => {})
  const names = ['Anna', 'anna', 'Tom', 'T.o.m', 'You', 'P\u0430ul']
  await store.write(async (tx) => {
    for (const [index, name] of names.entries())
      tx.put('profiles', { id: `+${index}`, name, isContact: name !== 'anna' })
  })
  const profiles = await store.read((tx) =>
    Promise.all(names.map((_, index) => new Views(tx).profile(`+${index}`))),
  )
  assert.deepEqual(
    profiles.map(({ id, displayName }) => displayName.includes(id)),
    [false, true, true, true, true, true],
  )
})

for (const [kind, open] of Object.entries(stores)) {
  test(`${kind}: rows are found by their keys, in order`, async () => {
    const store = await open('order')
    await store.write(async (tx) => {
      for (const localId of [3, 1, 20, 2]) tx.put('messages', message('b', localId))
      tx.put('messages', message('a', 9))
      tx.put('messages', message('c', 9))
    })
    assert.deepEqual(await keysIn(store, { first: ['b'], last: ['b', Infinity] }), [
      'b1',
      'b2',
      'b3',
      'b20',
    ])
    assert.deepEqual(await keysIn(store, { last: ['b'] }), ['a9'])
    const reverseRange = { first: ['b'], last: ['b', 19], reverse: true, limit: 2 }
    assert.deepEqual(await keysIn(store, reverseRange), ['b3', 'b2'])
    const remainingRows = await store.write(async (tx) => {
      for (const localId of [1, 2]) tx.delete('messages', ['b', localId])
      return tx.scan('messages', { first: ['b'], last: ['b', 3], limit: 1 })
    })
    assert.deepEqual(remainingRows, [message('b', 3)])
    store.close()
  })

  test(`${kind}: an index has only the rows with its fields, and follows their changes`, async () => {
    const store = await open('index')
    const put = (localId: number, unreadKey?: string) =>
      store.write(async (tx) => tx.put('messages', { ...message('a', localId), unreadKey }))
    for (const [localId, key] of ['z', undefined, 'x', 'y'].entries()) await put(localId, key)
    assert.deepEqual(await keysIn(store, unreadIn('a')), ['a2', 'a3', 'a0'])
    await put(2)
    assert.deepEqual(await keysIn(store, { ...unreadIn('a'), reverse: true }), ['a0', 'a3'])
    assert.equal(await store.read((tx) => tx.count('messages', unreadIn('a'))), 2)
    store.close()
  })

  test(`${kind}: a failed transaction changes nothing`, async () => {
    const store = await open('atomic')
    const failingWrite = store.write(async (tx) => {
      tx.put('messages', message('a', 1))
      assert.equal((await tx.get('messages', ['a', 1]))?.localId, 1)
      throw new Error('injected failure')
    })
    await assert.rejects(failingWrite, /injected failure/)
    assert.deepEqual(await keysIn(store, {}), [])
    store.close()
  })

  test(`${kind}: writes survive reopening`, async () => {
    const store = await open('durable')
    await store.write(async (tx) => {
      tx.put('messages', message('a', 1))
      tx.put('messages', message('a', 2))
      tx.put('files', { chat: 'a', localId: 2, bytes: Buffer.from('a lake') })
    })
    await store.write(async (tx) => tx.delete('messages', ['a', 1]))
    store.close()
    const reopened = await open('durable')
    assert.deepEqual(await keysIn(reopened, {}), ['a2'])
    const file = await reopened.read((tx) => tx.get('files', ['a', 2]))
    assert.equal(new TextDecoder().decode(file?.bytes), 'a lake')
    await reopened.clear()
    assert.deepEqual(await keysIn(reopened, {}), [])
    reopened.close()
  })
}

test('SQLite: the file is private, and only one process can open it', async () => {
  const path = join(directory, 'private')
  const store = openSqlite(path)
  assert.equal((await stat(path)).mode & 0o777, 0o600)
  assert.throws(() => openSqlite(path), /in use by another process/)
  const script = `
    const { DatabaseSync } = require('node:sqlite')
    new DatabaseSync(process.argv[1]).exec('SELECT * FROM chats')`
  assert.match(spawnSync(process.execPath, ['-e', script, path]).stderr.toString(), /locked/)
  store.close()
  await writeFile(path, 'something else'.repeat(100))
  assert.throws(() => openSqlite(path), /cannot open/)
})

test('SQLite: deleting a row erases its content and shrinks the file', async () => {
  const store = openSqlite(join(directory, 'deletion'))
  await store.write(async (tx) =>
    tx.put('files', { chat: 'a', localId: 1, bytes: Buffer.from('secret'.repeat(1e6)) }),
  )
  await store.write(async (tx) => tx.delete('files', ['a', 1]))
  for (const name of (await readdir(directory)).filter((name) => name.startsWith('deletion'))) {
    const bytes = await readFile(join(directory, name))
    assert.ok(!bytes.includes('secret') && bytes.length < 1e6, name)
  }
  store.close()
})

test('a store is migrated once and atomically, and a newer one is refused', async () => {
  const store = openSqlite(join(directory, 'migration'))
  const add = (localId: number) => async (tx: WriteTransaction) =>
    tx.put('messages', message('a', localId + (await tx.scan('messages')).length))
  await store.write(async (tx) => setMetadata(tx, 'version', 1))
  const steps = [add(10), add(20), add(30)]
  await assert.rejects(migrate(store, [...steps, () => Promise.reject(new Error('crash'))]))
  await Promise.all([migrate(store, steps), migrate(store, steps)])
  assert.equal((await keysIn(store, {})).length, 2)
  await assert.rejects(migrate(store, steps.slice(1)), /newer SDK/)
  store.close()
})

test('SQLite: an undecodable row does not fail or shorten a list', async () => {
  const path = join(directory, 'damaged')
  let store = openSqlite(path)
  await store.write(async (tx) => {
    for (const localId of [1, 2, 3, 4]) tx.put('messages', message('a', localId))
  })
  store.close()
  const database = new DatabaseSync(path)
  database.exec("UPDATE messages SET row = x'00' WHERE localId = 2")
  database.close()
  store = openSqlite(path)
  const rows = await store.read((tx) => tx.scan('messages', { limit: 2 }))
  assert.deepEqual(rows, [message('a', 1), message('a', 3)])
  assert.equal(await store.read((tx) => tx.get('messages', ['a', 2])), undefined)
  store.close()
})
