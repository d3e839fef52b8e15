import assert from 'node:assert/strict'
import { beforeEach, test } from 'node:test'
import 'fake-indexeddb/auto'
import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import { takeEntries } from '../src/core/inbox.js'
import { drop } from '../src/core/files.js'
import { write } from '../src/core/outbox.js'
import { sendable } from '../src/core/restoration.js'
import { type Account, type Message, type Store } from '../src/core/store.js'
import { Files } from '../src/files.js'
import { Code, EntriesSchema, EnvelopeSchema, FileSchema, Kind } from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { png } from './images.js'

const [ANN, BOB, CAROL] = ['+4915100000001', '+4915100000002', '+4915100000003']
const account: Account = { user: ANN, device: 1, key: new Uint8Array(32), deviceName: 'browser' }
const PHOTO = png(4_000, 3_000, 1_200_000)

/** What a request meets instead of an answer. */
type Fault = 'none' | 'no connection' | 'no answer' | 'proxy: 404' | 'proxy: 200' | Code

/** The files of a small server. `faults` are used up one by one, by method. */
class Server {
  files = new Map<string, { size: number; bytes: Uint8Array; to: string }>()
  asked: string[] = []
  released: string[] = []
  faults: Record<string, Fault[]> = {}

  async fetch(address: string, { method = 'GET', headers, body }: RequestInit): Promise<Response> {
    const { host, pathname } = new URL(address)
    this.asked.push(`${method} ${host}`)
    const fault = this.faults[method]?.shift()
    if (fault === 'no connection') throw new TypeError('fetch failed')
    if (fault === 'proxy: 404' || fault === 'proxy: 200') return new Response('<h1>No backend</h1>', { status: Number(fault.slice(-3)) })
    if (typeof fault === 'number') return Response.json({ code: Code[fault] }, { status: 400 })
    const answer = await this.#answer(method, pathname, new Headers(headers), body as Blob)
    if (fault === 'no answer') throw new TypeError('the connection broke')
    return answer
  }

  async #answer(method: string, path: string, headers: Headers, body: Blob): Promise<Response> {
    const [, , , id = '', action] = path.split('/')
    const file = this.files.get(id)
    if (path === '/media') {
      const name = `file${this.files.size + 1}`
      const to = atob(/to (\S+?),/.exec(headers.get('upload-metadata') ?? '')?.[1] ?? '')
      this.files.set(name, { size: Number(headers.get('upload-length')), bytes: new Uint8Array(), to })
      return new Response(null, { status: 201, headers: { location: `/media/${ANN}/${name}` } })
    }
    if (!file) return Response.json({ code: 'NOT_FOUND' }, { status: 404 })
    if (action === 'release') this.released.push(id)
    if (method === 'DELETE') this.files.delete(id)
    if (method === 'GET') {
      const [, first, last] = /bytes=(\d+)-(\d+)/.exec(headers.get('range') ?? '') ?? []
      return new Response(file.bytes.slice(Number(first), Number(last) + 1), { status: 206 })
    }
    if (method === 'PATCH') {
      if (Number(headers.get('upload-offset')) !== file.bytes.length) return new Response(null, { status: 409 })
      file.bytes = Buffer.concat([file.bytes, new Uint8Array(await body.arrayBuffer())])
    }
    return new Response(null, { headers: { 'upload-offset': `${file.bytes.length}` } })
  }
}

let store: Store
let server: Server
let names = 0

beforeEach(async () => {
  store = await openIndexedDb(`files-${names++}`)
  server = new Server()
  globalThis.fetch = ((address: string, init: RequestInit) => server.fetch(address, init)) as typeof fetch
})

/** A page that owns the session until `until` is true, or nothing is left to do. */
async function page(until = async () => (await store.read((rows) => rows.scan('transfers'))).length === 0): Promise<void> {
  const lost = new AbortController()
  const nodes = ['http://one', 'http://two']
  const files = new Files({
    store,
    account,
    nodes,
    tell: () => {},
    lost: lost.signal,
    write: (work) => store.write(work),
    onReady: () => {},
  })
  void files.wake()
  while (!(await until())) await new Promise((resolve) => setTimeout(resolve, 5))
  lost.abort()
}

const photo = { is: 'file', bytes: PHOTO, type: 'image/jpeg', name: 'lake.jpg', text: 'The lake' } as const
const send = (to = BOB): Promise<void> => store.write((rows) => write(rows, account, to, photo, `photo ${names++}`, 1_000))
const message = async (chat = BOB): Promise<Message | undefined> => (await store.read((rows) => rows.scan('messages', { first: [chat], last: [chat, Infinity] })))[0]

const isWhole = (id: string): boolean => Buffer.compare(server.files.get(id)?.bytes ?? new Uint8Array(), PHOTO) === 0

/** The files that are sent, as the recipient gets them. */
async function sent(): Promise<string[]> {
  const queued = await store.read((rows) => rows.scan('outbox'))
  return queued.filter(({ kind }) => kind === Kind.FILE).map(({ body }) => fromBinary(FileSchema, body).id)
}

const situations: { name: string; faults?: Server['faults']; asked: number; is?: Message['sent'] }[] = [
  { name: 'all goes well', asked: 4 },
  { name: 'the node is dead', faults: { POST: ['no connection'] }, asked: 5 },
  { name: 'a piece gets lost', faults: { PATCH: ['no connection'] }, asked: 6 },
  { name: 'a piece arrives and its answer gets lost', faults: { PATCH: ['no answer'] }, asked: 5 },
  { name: 'the last answer gets lost', faults: { PATCH: ['none', 'none', 'no answer'] }, asked: 5 },
  { name: 'a proxy answers with a page', faults: { POST: ['proxy: 200'], PATCH: ['proxy: 200'] }, asked: 7 },
  { name: 'the server is busy', faults: { POST: [Code.OVERLOADED] }, asked: 5 },
  { name: 'the server forgets the upload', faults: { PATCH: ['no connection'], HEAD: [Code.NOT_FOUND] }, asked: 7 },
  { name: 'the file is too large', faults: { POST: [Code.TOO_LARGE] }, asked: 1, is: { is: 'refused', code: Code.TOO_LARGE } },
]

for (const { name, faults = {}, asked, is = { is: 'queued' } } of situations) {
  test(`an upload when ${name}`, async () => {
    server.faults = faults
    await send()
    await page()
    assert.deepEqual((await message())?.sent, is)
    assert.equal(server.asked.length, asked, server.asked.join(', '))
    const ids = await sent()
    if (is.is === 'refused') return assert.deepEqual(ids, [])
    assert.equal(ids.length, 1)
    const [id = ''] = ids
    assert.ok(isWhole(id))
    assert.equal(server.files.get(id)?.to, BOB)
  })
}

test('a page that opens goes on with the upload of the last one, and sends the file once', async () => {
  server.faults = { PATCH: ['none', 'no connection'] }
  await send()
  await page(async () => (server.files.get('file1')?.bytes.length ?? 0) > 0)
  assert.deepEqual(await sent(), [])
  await page()
  assert.deepEqual(await sent(), ['file1'])
  assert.ok(isWhole('file1'))
})

test('a file whose message is deleted during the upload is not sent, and leaves the server', async () => {
  server.faults = { PATCH: ['none', ...Array(3).fill('no connection')] }
  await send()
  await page(async () => (server.files.get('file1')?.bytes.length ?? 0) > 0)
  const deleted = await message()
  assert.ok(deleted)
  await store.write(async (rows) => {
    await drop(rows, deleted)
    rows.delete('messages', [deleted.chat, deleted.order])
  })
  await page()
  assert.deepEqual(await sent(), [])
  assert.equal(server.files.size, 0)
  assert.deepEqual(await store.read((rows) => rows.scan('files')), [])
})

test('a text waits for the files before it, and these leave in order', async () => {
  server.faults = { PATCH: Array(4).fill('no connection') }
  await send()
  await send()
  await send(CAROL)
  await store.write((rows) => write(rows, account, BOB, { is: 'text', text: 'See?' }, 'text', 1_000))
  assert.deepEqual(await store.read((rows) => sendable(rows, ANN, {})), [])
  await page()
  const queued = await store.read((rows) => sendable(rows, ANN, { first: [BOB], last: [BOB, Infinity] }))
  assert.deepEqual(queued.map(({ kind }) => kind), [Kind.FILE, Kind.FILE, Kind.TEXT])
  const [first = '', second = ''] = queued.filter(({ kind }) => kind === Kind.FILE).map(({ body }) => fromBinary(FileSchema, body).id)
  assert.ok(first < second)
})

async function receive(id: string, size: number, type = 'image/jpeg'): Promise<void> {
  const file = create(FileSchema, { id, name: 'lake.jpg', type, size: BigInt(size) })
  const envelope = create(EnvelopeSchema, { id, from: ANN, device: 2, to: BOB, kind: Kind.FILE, body: toBinary(FileSchema, file) })
  await store.write((rows) => takeEntries(rows, account, create(EntriesSchema, { incarnation: 1n, entries: [{ seq: 1n, envelope }] }), 1_000))
}

test('a picture is loaded by itself, stored, and released', async () => {
  server.files.set('lake', { size: PHOTO.length, bytes: PHOTO, to: BOB })
  server.faults = { GET: ['no connection', 'proxy: 404', 'proxy: 200'], POST: ['no connection'] }
  await receive('lake', PHOTO.length)
  await page()
  const row = await store.read((rows) => rows.scan('files'))
  assert.ok(Buffer.from(row[0]?.bytes ?? []).equals(PHOTO))
  assert.deepEqual(server.released, ['lake'])
})

test('a picture that is too large to decode becomes an ordinary file', async () => {
  server.files.set('bomb', { size: 33, bytes: png(16_000, 16_000), to: BOB })
  await receive('bomb', 33)
  await page()
  const { content } = (await message()) ?? {}
  assert.equal(content?.is === 'file' && content.file.type, 'application/octet-stream')
})

test('a message says when the server does not have its picture any more', async () => {
  await receive('gone', 5)
  await page()
  const { content } = (await message()) ?? {}
  assert.ok(content?.is === 'file' && content.file.isGone && !content.file.isHere)
})

test('other files are loaded on demand', async () => {
  await receive('film', 5, 'video/mp4')
  await page()
  assert.deepEqual(server.asked, [])
})
