import assert from 'node:assert/strict'
import { beforeEach, mock, test } from 'node:test'
import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import { withDerivedFields } from '../src/core/derived.js'
import { applyEntries } from '../src/core/inbox.js'
import { deleteMessage } from '../src/core/messages.js'
import { applySendResponse, enqueueMessage } from '../src/core/outbox.js'
import { listSendable } from '../src/core/resend_after_restore.js'
import { rebase } from '../src/core/revisions.js'
import { type Credentials, type MessageRow, type Store, setMetadata } from '../src/core/store.js'
import {
  cancelDownload,
  deleteFile,
  enqueueDownload,
  evictFile,
} from '../src/core/transfer_state.js'
import { FileTransfers } from '../src/file_transfers.js'
import {
  Code,
  EntriesSchema,
  EnvelopeSchema,
  FileSchema,
  Kind,
  Relation,
  SendResponseSchema,
  Status,
} from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { MediaClient } from '../src/media_client.js'
import { png } from './image_fixtures.js'
import 'fake-indexeddb/auto'

const [ANN, BOB, CAROL] = ['+4915100000001', '+4915100000002', '+4915100000003']
const account: Credentials = {
  user: ANN,
  device: 1,
  key: new Uint8Array(32),
  deviceName: 'browser',
}
/** Takes three chunks on a fast link. */
const PHOTO = png(4_000, 3_000, 1_000_000)

/** The clock with which chunks are measured. Unless a test advances it, the link is fast. */
let nowMs = 0
mock.method(performance, 'now', () => nowMs)

/** A fault to inject into a request. */
type Fault = 'none' | 'no connection' | 'no response' | 'proxy: 404' | 'proxy: 200' | Code

/** An in-memory media server. `faults` are consumed in order, per HTTP method. */
class MockMediaServer {
  files = new Map<string, { size: number; bytes: Uint8Array; to: string }>()
  requests: string[] = []
  released: string[] = []
  faults: Record<string, Fault[]> = {}

  async fetch(url: string, { method = 'GET', headers, body }: RequestInit): Promise<Response> {
    const { host, pathname } = new URL(url)
    this.requests.push(`${method} ${host}`)
    const fault = this.faults[method]?.shift()
    if (fault === 'no connection') throw new TypeError('fetch failed')
    if (fault === 'proxy: 404' || fault === 'proxy: 200')
      return new Response('<h1>No backend</h1>', { status: Number(fault.slice(-3)) })
    if (typeof fault === 'number') return Response.json({ code: Code[fault] }, { status: 400 })
    const response = await this.#respond(method, pathname, new Headers(headers), body as Blob)
    if (fault === 'no response') throw new TypeError('connection reset')
    return response
  }

  async #respond(method: string, path: string, headers: Headers, body: Blob): Promise<Response> {
    const [, , , id = '', action] = path.split('/')
    const file = this.files.get(id)
    if (path === '/media') {
      const name = `file${this.files.size + 1}`
      const to = atob(/to (\S+?),/.exec(headers.get('upload-metadata') ?? '')?.[1] ?? '')
      this.files.set(name, {
        size: Number(headers.get('upload-length')),
        bytes: new Uint8Array(),
        to,
      })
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
      if (Number(headers.get('upload-offset')) !== file.bytes.length)
        return new Response(null, { status: 409 })
      file.bytes = Buffer.concat([file.bytes, new Uint8Array(await body.arrayBuffer())])
    }
    return new Response(null, { headers: { 'upload-offset': `${file.bytes.length}` } })
  }
}

let store: Store
let server: MockMediaServer
let nextId = 0

beforeEach(async () => {
  store = withDerivedFields(await openIndexedDb(`files-${nextId++}`), () => {})
  server = new MockMediaServer()
  globalThis.fetch = ((url: string, init: RequestInit) => server.fetch(url, init)) as typeof fetch
})

/**
 * Runs transfers as the leader tab until `isDone` returns true; by default, until none are left.
 */
async function runLeader(
  isDone = async () => (await store.read((tx) => tx.scan('transfers'))).length === 0,
): Promise<void> {
  const controller = new AbortController()
  const nodes = ['http://one', 'http://two']
  const transfers = new FileTransfers({
    store,
    account,
    nodes,
    accounts: undefined as never,
    encryptor: () => Promise.reject(new Error('these files are not encrypted')),
    broadcast: () => {},
    stopSignal: controller.signal,
    write: (fn) => store.write(fn),
    onReady: () => {},
  })
  void transfers.schedule()
  while (!(await isDone())) await new Promise((resolve) => setTimeout(resolve, 5))
  controller.abort()
}

const photo = {
  type: 'file',
  bytes: PHOTO,
  mimeType: 'image/jpeg',
  name: 'lake.jpg',
  text: 'The lake',
} as const
const send = (to = BOB) =>
  store.write((tx) => enqueueMessage(tx, account, to, photo, `photo ${nextId++}`, 1_000))
const message = async (chat = BOB): Promise<MessageRow | undefined> =>
  (await store.read((tx) => tx.scan('messages', { first: [chat], last: [chat, Infinity] })))[0]

const isComplete = (id: string): boolean =>
  Buffer.compare(server.files.get(id)?.bytes ?? new Uint8Array(), PHOTO) === 0

/** Returns the file ids in the outbox, as the recipient would get them. */
async function sentFileIds(): Promise<string[]> {
  const rows = await store.read((tx) => tx.scan('outbox'))
  return rows
    .filter(({ kind }) => kind === Kind.FILE)
    .map(({ body }) => fromBinary(FileSchema, body).id)
}

const cases: {
  name: string
  faults?: MockMediaServer['faults']
  requests: number
  expected?: MessageRow['status']
}[] = [
  { name: 'nothing fails', requests: 4 },
  { name: 'the node is down', faults: { POST: ['no connection'] }, requests: 5 },
  { name: 'a chunk is lost', faults: { PATCH: ['no connection'] }, requests: 6 },
  {
    name: 'a chunk arrives but its response is lost',
    faults: { PATCH: ['no response'] },
    requests: 6,
  },
  {
    name: 'the last response is lost',
    faults: { PATCH: ['none', 'none', 'no response'] },
    requests: 5,
  },
  {
    name: 'a proxy returns its own error page',
    faults: { POST: ['proxy: 200'], PATCH: ['proxy: 200'] },
    requests: 7,
  },
  { name: 'the server is busy', faults: { POST: [Code.OVERLOADED] }, requests: 5 },
  {
    name: 'the upload no longer exists on the server',
    faults: { PATCH: ['no connection'], HEAD: [Code.NOT_FOUND] },
    requests: 7,
  },
  {
    name: 'the file is too large',
    faults: { POST: [Code.TOO_LARGE] },
    requests: 1,
    expected: { type: 'rejected', code: Code.TOO_LARGE },
  },
]

for (const { name, faults = {}, requests, expected = { type: 'queued' } } of cases) {
  test(`upload: ${name}`, async () => {
    server.faults = faults
    await send()
    await runLeader()
    assert.deepEqual((await message())?.status, expected)
    assert.equal(server.requests.length, requests, server.requests.join(', '))
    const ids = await sentFileIds()
    if (expected.type === 'rejected') return assert.deepEqual(ids, [])
    assert.equal(ids.length, 1)
    const [id = ''] = ids
    assert.ok(isComplete(id))
    assert.equal(server.files.get(id)?.to, BOB)
  })
}

test('a new tab resumes the previous upload and sends the file once', async () => {
  server.faults = { PATCH: ['none', 'no connection'] }
  await send()
  await runLeader(async () => (server.files.get('file1')?.bytes.length ?? 0) > 0)
  assert.deepEqual(await sentFileIds(), [])
  await runLeader()
  assert.deepEqual(await sentFileIds(), ['file1'])
  assert.ok(isComplete('file1'))
})

test('deleting a message during its upload cancels the send and deletes the upload', async () => {
  server.faults = { PATCH: ['none', ...Array(3).fill('no connection')] }
  await send()
  await runLeader(async () => (server.files.get('file1')?.bytes.length ?? 0) > 0)
  const deletedMessage = await message()
  assert.ok(deletedMessage)
  await store.write(async (tx) => {
    await deleteFile(tx, deletedMessage)
    tx.delete('messages', [deletedMessage.chat, deletedMessage.localId])
  })
  await runLeader()
  assert.deepEqual(await sentFileIds(), [])
  assert.equal(server.files.size, 0)
  assert.deepEqual(await store.read((tx) => tx.scan('files')), [])
})

test('a text message waits for earlier files, which are sent in order', async () => {
  server.faults = { PATCH: Array(4).fill('no connection') }
  await send()
  await send()
  await send(CAROL)
  await store.write((tx) =>
    enqueueMessage(tx, account, BOB, { type: 'text', text: 'See?' }, 'text', 1_000),
  )
  assert.deepEqual(await store.read((tx) => listSendable(tx, ANN, {})), [])
  await runLeader()
  const rows = await store.read((tx) =>
    listSendable(tx, ANN, { first: [BOB], last: [BOB, Infinity] }),
  )
  assert.deepEqual(
    rows.map(({ kind }) => kind),
    [Kind.FILE, Kind.FILE, Kind.TEXT],
  )
  const [first = '', second = ''] = rows
    .filter(({ kind }) => kind === Kind.FILE)
    .map(({ body }) => fromBinary(FileSchema, body).id)
  assert.ok(first < second)
})

async function receive(id: string, size: number, type = 'image/jpeg'): Promise<void> {
  const file = create(FileSchema, { id, name: 'lake.jpg', type, size: BigInt(size) })
  const envelope = create(EnvelopeSchema, {
    id,
    from: ANN,
    device: 2,
    to: BOB,
    messageRef: { incarnation: 1n, seq: 700n },
    kind: Kind.FILE,
    body: toBinary(FileSchema, file),
  })
  await store.write((tx) =>
    applyEntries(
      tx,
      account,
      create(EntriesSchema, { incarnation: 1n, entries: [{ seq: 1n, envelope }] }),
      1_000,
    ),
  )
}

test('an image is downloaded automatically, stored and released', async () => {
  server.files.set('lake', { size: PHOTO.length, bytes: PHOTO, to: BOB })
  server.faults = { GET: ['no connection', 'proxy: 404', 'proxy: 200'], POST: ['no connection'] }
  await receive('lake', PHOTO.length)
  await runLeader()
  const storedFiles = await store.read((tx) => tx.scan('files'))
  assert.ok(Buffer.from(storedFiles[0]?.bytes ?? []).equals(PHOTO))
  assert.deepEqual(server.released, ['lake'])
})

test('a download can be withheld, canceled and evicted, but an unsent file is kept', async () => {
  const transferCount = async () => (await store.read((tx) => tx.scan('transfers'))).length
  server.files.set('lake', { size: PHOTO.length, bytes: PHOTO, to: BOB })
  await store.write(async (tx) => setMetadata(tx, 'downloadsOnlyOnRequest', true))
  await receive('lake', PHOTO.length)
  assert.equal(await transferCount(), 0)
  const row = (await message()) as MessageRow
  const { localId, content } = row
  assert.ok(content.type === 'file')
  const download = () => store.write(async (tx) => enqueueDownload(tx, row, content.file))
  await download()
  await store.write((tx) => cancelDownload(tx, BOB, localId))
  assert.equal(await transferCount(), 0)
  await download()
  await runLeader()
  await send(CAROL)
  const queued = (await message(CAROL)) as MessageRow
  assert.equal(await store.write((tx) => evictFile(tx, CAROL, queued.localId)), false)
  assert.equal(await store.write((tx) => evictFile(tx, BOB, localId)), true)
  const files = await store.read((tx) => tx.scan('files'))
  assert.deepEqual(
    files.map(({ chat }) => chat),
    [CAROL],
  )
})

test('an image that is too large to decode becomes a plain file', async () => {
  server.files.set('bomb', { size: 33, bytes: png(16_000, 16_000), to: BOB })
  await receive('bomb', 33)
  await runLeader()
  const { content } = (await message()) ?? {}
  assert.equal(content?.type === 'file' && content.file.mimeType, 'application/octet-stream')
})

test('an image that the server no longer has is marked as expired', async () => {
  await receive('gone', 5)
  await runLeader()
  const { content } = (await message()) ?? {}
  assert.ok(content?.type === 'file' && content.file.isExpired && !content.file.isDownloaded)
})

test('other files are downloaded only on demand', async () => {
  await receive('video', 5, 'video/mp4')
  await runLeader()
  assert.deepEqual(server.requests, [])
})

for (const fault of ['no connection', Code.UNAVAILABLE, Code.SUSPENDED] as const) {
  test(`a new tab resumes a download after the fault ${fault}`, async () => {
    server.files.set('lake', { size: PHOTO.length, bytes: PHOTO, to: BOB })
    server.faults = { GET: ['none', fault] }
    await receive('lake', PHOTO.length)
    await runLeader(async () => server.requests.length >= 2)
    // A download that starts over would get this damaged byte.
    server.files.set('lake', { size: PHOTO.length, bytes: PHOTO.with(100, 77), to: BOB })
    await runLeader()
    const [file] = await store.read((tx) => tx.scan('files'))
    assert.ok(Buffer.from(file?.bytes ?? []).equals(PHOTO))
    assert.deepEqual(await store.read((tx) => tx.scan('fileChunks')), [])
  })
}

/** Rates in bytes per second, given the bytes that the link has carried. */
const links: Record<string, (bytes: number) => number> = {
  'is slow': () => 4_000,
  'is very slow': () => 800,
  'slows down': (bytes) => (bytes < 50_000 ? 1_000_000 : 4_000),
  'freezes repeatedly': (bytes) => (bytes % (200 << 10) === 0 ? 1 : 100_000),
}

for (const [name, rate] of Object.entries(links)) {
  test(`transfers finish without starting over on a link that ${name}`, async (context) => {
    context.mock.timers.enable({ apis: ['setTimeout'] })
    let linkBytes = 0
    async function* throttle(content: Blob, { signal }: RequestInit) {
      const bytes = new Uint8Array(await content.arrayBuffer())
      for (let offset = 0; offset < bytes.length; offset += 1024) {
        await new Promise(setImmediate)
        linkBytes += 1024
        const delayMs = Math.ceil(1_024_000 / rate(linkBytes))
        nowMs += delayMs
        context.mock.timers.tick(delayMs)
        signal?.throwIfAborted()
        yield bytes.subarray(offset, offset + 1024)
      }
    }
    globalThis.fetch = (async (url: string, init: RequestInit) => {
      const arrived: BlobPart[] = []
      try {
        if (init.body)
          for await (const packet of throttle(init.body as Blob, init)) arrived.push(packet)
      } catch {
        // The server keeps what has arrived.
      }
      const response = await server.fetch(url, { ...init, body: new Blob(arrived) })
      init.signal?.throwIfAborted()
      return new Response(throttle(await response.blob(), init) as unknown as BodyInit, response)
    }) as typeof fetch
    const media = new MediaClient(account, ['http://one'], new AbortController().signal)
    const id = await media.createUpload(PHOTO.length, {})
    const content = new Blob([PHOTO as BlobPart])
    const attempt = async () => {
      const file = { owner: ANN, id }
      let offset = (await media.queryOffset(file)) ?? 0
      while (offset < content.size) {
        const startedAtMs = nowMs
        offset = await media.uploadChunk(file, content, offset)
        assert.ok(nowMs - startedAtMs < 60_000)
      }
      return media.downloadAll({ ...file }, Infinity)
    }
    let copy: Uint8Array | undefined
    for (let attempts = 0; !copy && attempts < 20; attempts++)
      copy = await attempt().catch((error) => void assert.equal(error.name, 'AbortError'))
    assert.ok(Buffer.from(copy ?? []).equals(PHOTO))
    assert.ok(linkBytes < 2.2 * PHOTO.length)
  })
}

type Step = 'edit' | 'deletion' | 'accept' | 'reject' | 'local deletion' | 'remote deletion'

const revisionCases: [steps: Step[], isKept: boolean][] = [
  [['edit', 'accept'], true],
  [['edit', 'reject'], true],
  [['deletion', 'reject'], true],
  [['edit', 'deletion', 'accept', 'reject'], true],
  [['deletion', 'accept'], false],
  [['deletion', 'local deletion', 'reject'], false],
  [['deletion', 'remote deletion', 'reject'], false],
]

function applyStep(target: MessageRow, step: Step): Promise<unknown> {
  return store.write(async (tx): Promise<unknown> => {
    tx.put('metadata', { name: 'account', value: account })
    if (step === 'edit' || step === 'deletion')
      return enqueueMessage(tx, account, BOB, { type: step, text: 'a', target }, `${nextId++}`, 0)
    if (step === 'local deletion') return deleteMessage(tx, BOB, target.localId)
    if (step === 'remote deletion')
      return rebase(tx, BOB, target.localId, {
        relation: Relation.DELETION,
        by: ANN,
        text: '',
      })
    const [row = assert.fail('the outbox is empty')] = await tx.scan('outbox')
    const status = step === 'accept' ? Status.ACCEPTED : Status.REJECTED
    const messageRef = { seq: BigInt(nextId++) + 1n }
    return applySendResponse(tx, row, create(SendResponseSchema, { status, messageRef }), 0)
  })
}

for (const [steps, isKept] of revisionCases) {
  for (const isDownloaded of [true, false]) {
    test(`only a final deletion destroys a file: ${steps}, ${isDownloaded}`, async () => {
      server.files.set('lake', { size: 33, bytes: png(1, 1), to: BOB })
      await receive('lake', 33)
      if (isDownloaded) await runLeader()
      const target = (await message()) ?? assert.fail('no message')
      for (const step of steps) await applyStep(target, step)
      await runLeader()
      const { content } = (await message()) ?? {}
      assert.equal(content?.type === 'file' && content.file.isDownloaded, isKept)
      assert.equal((await store.read((tx) => tx.scan('files'))).length, Number(isKept))
      assert.deepEqual(server.released, ['lake'])
    })
  }
}
