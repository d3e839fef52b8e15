import assert from 'node:assert/strict'
import { test } from 'node:test'
import { create, fromBinary, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import { StorageError } from '../src/core/errors.js'
import { isWithheld } from '../src/core/history_state.js'
import { applyEntries } from '../src/core/inbox.js'
import { deleteMessage } from '../src/core/messages.js'
import { inOrder } from '../src/core/order.js'
import { applySendResponse, enqueueMessage } from '../src/core/outbox.js'
import { setMetadata, type Table } from '../src/core/store.js'
import { type Signal, SignalSchema } from '../src/gen/roost/history/v1/history_pb.js'
import {
  EntriesSchema,
  type EnvelopeSchema,
  Kind,
  Relation,
  SendResponseSchema,
  Status,
} from '../src/gen/roost/v1/messaging_pb.js'
import { generateKeyPair } from '../src/history/crypto.js'
import { History, step } from '../src/history/index.js'
import type { PartStorage } from '../src/history/parts.js'
import { account, BOB, entry, messageRef, signedUpStore, withoutClient } from './mock_server.js'

const PASSPHRASE = 'wrens roost in hedges'
/** More than the number of round trips in a transfer of one part. */
const ROUNDS = 4

async function newDevice(device: number, user = account.user) {
  const store = withoutClient(await signedUpStore())
  const context = { account: { ...account, user, device }, store, broadcast: () => {} }
  const rows = <T extends Table>(table: T) => store.read((tx) => tx.scan(table))
  return {
    ...context,
    rows,
    clockSkewMs: 0,
    history: new History(context),
    transfer: async () => (await rows('historyTransfers'))[0] ?? assert.fail('no transfer'),
    texts: async () =>
      (await store.read((tx) => tx.scan('messages', inOrder(BOB)))).map(({ content }) =>
        'text' in content ? content.text : content.type,
      ),
  }
}

/** Two devices of Ann, and a server that can tamper with signals and parts. */
async function setUp() {
  const [sender, receiver] = [await newDevice(1), await newDevice(2)]
  const files: Uint8Array[] = []
  const media: PartStorage = {
    createUpload: async () => `${files.length}`,
    queryOffset: async ({ id }) => files[Number(id)]?.length,
    uploadChunk: async (_, content) => {
      files.push(new Uint8Array(await content.arrayBuffer()))
      return content.size
    },
    downloadAll: async ({ id }) => files[Number(id)] ?? assert.fail('no file'),
  }
  let seq = 0n
  const deliver = async (
    envelope: MessageInitShape<typeof EnvelopeSchema>,
    devices = [sender, receiver],
  ) => {
    const frame = create(EntriesSchema, { incarnation: 1n, entries: [{ seq: ++seq, envelope }] })
    for (const { store, account, clockSkewMs } of devices)
      await store.write((tx) => applyEntries(tx, account, frame, Date.now() + clockSkewMs))
  }
  const relay = async (tamper: (signal: Signal['signal']) => unknown = () => {}) => {
    for (const device of Array.from({ length: ROUNDS }, () => [sender, receiver]).flat()) {
      for (let steps = 0; await step(device, media); steps++) assert.ok(steps < 100)
      for (const { to, localId, id, kind, body } of await device.rows('outbox')) {
        if (kind !== Kind.DATA) continue
        await device.store.write(async (tx) => tx.delete('outbox', [to, localId]))
        const signal = fromBinary(SignalSchema, body)
        await tamper(signal.signal)
        const envelope = {
          id,
          kind,
          from: to,
          device: device.account.device,
          body: toBinary(SignalSchema, signal),
        }
        // Every signal is also replayed.
        for (const _ of [1, 2]) await deliver(envelope)
      }
    }
  }
  const transfer = async (link: 'qr' | 'typed', tamper?: Parameters<typeof relay>[0]) => {
    const secret = crypto.getRandomValues(new Uint8Array(32))
    await sender.store.write(async (tx) =>
      setMetadata(tx, 'linkSecret', { secret, expiresAtMs: Date.now() + 600_000 }),
    )
    await receiver.history.request(
      link === 'qr' ? Buffer.from(secret).toString('base64url') : undefined,
    )
    await relay(tamper)
    assert.equal((await receiver.transfer()).state, 'requested', 'the sender must ask first')
    await sender.history.approve((await sender.transfer()).id)
    await relay(tamper)
    return [await sender.transfer(), await receiver.transfer()] as const
  }
  await deliver(entry(1n).envelope, [sender])
  return { sender, receiver, files, media, deliver, relay, transfer }
}

test('an interrupted part is resumed instead of uploaded again', async (context) => {
  const { receiver, files, media, relay, transfer } = await setUp()
  const { uploadChunk } = media
  const loseResponse: typeof uploadChunk = (...chunk) =>
    uploadChunk(...chunk).then(() => Promise.reject(new TypeError('connection reset')))
  context.mock.method(media, 'uploadChunk', loseResponse, { times: 1 })
  await assert.rejects(transfer('qr'), TypeError)
  await relay()
  assert.deepEqual([await receiver.texts(), files.length], [['1'], 1])
})

test('with a typed code, each device waits for its own confirmation of the digits', async () => {
  const { sender, receiver, files, relay, transfer } = await setUp()
  const [{ id, digits }, received] = await transfer('typed')
  assert.match(digits ?? '', /^\d{6}$/)
  assert.equal(received.digits, digits)
  assert.equal(files.length, 0)
  await sender.history.confirm(id)
  await relay()
  assert.deepEqual(await receiver.texts(), [])
  await receiver.history.confirm(id)
  await relay()
  assert.deepEqual(await receiver.texts(), ['1'])
  const { state, secrets } = await sender.transfer()
  assert.deepEqual([state, secrets], ['done', {}])
})

test('a server that replaces the offered key causes different digits', async () => {
  const { publicKey } = await generateKeyPair()
  const [sent, received] = await (await setUp()).transfer('typed', (signal) => {
    if (signal.case === 'offer') signal.value.publicKey = publicKey
  })
  assert.deepEqual([sent.state, received.state], ['verifying', 'verifying'])
  assert.notEqual(sent.digits, received.digits)
})

test('a server that replaces the revealed key gets nothing', async () => {
  const { files, transfer } = await setUp()
  const { publicKey } = await generateKeyPair()
  const [sent] = await transfer('qr', (signal) => {
    if (signal.case === 'reveal') signal.value.publicKey = publicKey
  })
  assert.deepEqual([sent.state, files], ['failed', []])
})

test('a modified part fails the transfer on both devices', async () => {
  const { receiver, files, transfer } = await setUp()
  const [sent, received] = await transfer('qr', () => files[0]?.fill(0, 20, 36))
  assert.deepEqual([sent.state, received.state, await receiver.texts()], ['failed', 'failed', []])
})

test('the server cannot make the sender report success', async () => {
  const [sent] = await (await setUp()).transfer('qr', (signal) => {
    if (signal.case === 'partStored') signal.value.proof = new Uint8Array(28)
  })
  assert.equal(sent.state, 'failed')
})

test('messages and edits that overtake a part are merged in order, despite clock skew', async () => {
  const { sender, receiver, deliver, transfer } = await setUp()
  sender.clockSkewMs = 3_600_000
  await deliver(entry(2n).envelope, [sender])
  await deliver(entry(3n).envelope)
  await transfer('qr', async (signal) => {
    if (signal.case !== 'partReady') return
    await deliver(entry(4n).envelope)
    const relatesTo = { relation: Relation.EDIT, author: BOB, messageRef: messageRef(2n) }
    await deliver({ ...entry(22n).envelope, relatesTo })
  })
  assert.deepEqual(await receiver.texts(), ['1', '22', '3', '4'])
})

test('unsent messages stay behind, and a late copy of a sent one is not duplicated', async () => {
  const { sender, receiver, deliver, transfer } = await setUp()
  await sender.store.write(async (tx) => {
    for (const text of ['7', 'unsent'])
      await enqueueMessage(tx, account, BOB, { type: 'text', text }, text, Date.now())
    const [row] = await tx.scan('outbox')
    const response = create(SendResponseSchema, {
      status: Status.ACCEPTED,
      messageRef: messageRef(7n),
    })
    await applySendResponse(tx, row ?? assert.fail(), response, Date.now())
  })
  await transfer('qr')
  assert.deepEqual(await receiver.texts(), ['1', '7'])
  await deliver({
    ...entry(7n).envelope,
    from: account.user,
    device: 1,
    to: BOB,
    messageRef: messageRef(7n),
  })
  assert.deepEqual([await receiver.texts(), await receiver.rows('outbox')], [['1', '7'], []])
})

test('a file can be imported twice and does not bring back a deleted message', async () => {
  const { sender, receiver, deliver } = await setUp()
  await deliver(entry(2n).envelope, [sender])
  const file = await sender.history.exportFile(PASSPHRASE)
  const relatesTo = { relation: Relation.DELETION, author: BOB, messageRef: messageRef(1n) }
  await deliver({ ...entry(3n).envelope, body: new Uint8Array(), relatesTo })
  for (const _ of [1, 2]) await receiver.history.importFile(file, PASSPHRASE)
  assert.deepEqual(await receiver.texts(), ['deleted', '2'])
  const [placeholder] = await sender.rows('messages')
  await sender.store.write((tx) => deleteMessage(tx, BOB, placeholder?.localId ?? assert.fail()))
  await sender.history.importFile(file, PASSPHRASE)
  assert.deepEqual(await sender.texts(), ['deleted', '2'])
})

test('an invalid file is rejected with its reason', async () => {
  const file = await (await setUp()).sender.history.exportFile(PASSPHRASE)
  const { history, texts } = await newDevice(1, 'carol')
  await assert.rejects(history.importFile(file.slice(1), PASSPHRASE), { problem: 'format' })
  await assert.rejects(history.importFile(file.slice(0, -1), PASSPHRASE), { problem: 'damaged' })
  await assert.rejects(history.importFile(file, 'wrong'), { problem: 'passphrase' })
  await assert.rejects(history.importFile(file, PASSPHRASE), { problem: 'user' })
  assert.deepEqual(await texts(), [])
})

test('the server cannot downgrade a QR code to digits', async () => {
  const [sent, received] = await (await setUp()).transfer('qr', (signal) => {
    if (signal.case === 'offer') signal.value.proof = new Uint8Array()
  })
  assert.deepEqual([sent.state, received.state], ['canceled', 'failed'])
})

test('a reply to an impossible ref does not block the transfer', async () => {
  const { deliver, transfer } = await setUp()
  const relatesTo = {
    relation: Relation.REPLY,
    author: BOB,
    messageRef: { incarnation: 1n, seq: 2n ** 64n - 1n },
  }
  await deliver({ ...entry(2n).envelope, relatesTo })
  assert.equal((await transfer('qr'))[0].state, 'done')
})

test('a full store fails the transfer on both devices', async (test) => {
  const { receiver, transfer } = await setUp()
  const write = receiver.store.write.bind(receiver.store)
  const writeUnlessMessages: typeof write = (fn) =>
    write(async (tx) => {
      const result = await fn(tx)
      if ((await tx.scan('messages')).length > 0)
        throw new StorageError('full', new DOMException('', 'QuotaExceededError'))
      return result
    })
  test.mock.method(receiver.store, 'write', writeUnlessMessages)
  const [sent, received] = await transfer('qr')
  assert.deepEqual([sent.state, received.state, received.isStoreFull], ['failed', 'failed', true])
})

test('server-side history is marked as imported, and its signals are ignored', async () => {
  const { store, account, rows } = await newDevice(2)
  const signal = { id: 'history-1', kind: Kind.DATA, from: account.user, device: 1 }
  const entries = [entry(1n), { seq: 2n, envelope: signal }, entry(3n)]
  const frame = create(EntriesSchema, { incarnation: 1n, entries, historySeq: 2n })
  await store.write((tx) => applyEntries(tx, account, frame, Date.now()))
  assert.deepEqual(
    (await rows('messages')).map(({ isImported }) => isImported),
    [true, undefined],
  )
  assert.deepEqual(await rows('historySignals'), [])
})

test("a stranger's request is flagged, and waits on a device that has its own", async () => {
  const { sender, receiver, deliver, relay } = await setUp()
  await receiver.history.request()
  await relay()
  const signals: MessageInitShape<typeof SignalSchema>[] = [
    { transfer: (await receiver.transfer()).id, signal: { case: 'abort', value: {} } },
    { transfer: 'other', signal: { case: 'request', value: { deviceName: '208-567' } } },
  ]
  for (const signal of signals) {
    const body = toBinary(SignalSchema, create(SignalSchema, signal))
    await deliver({ id: 'history-1', kind: Kind.DATA, from: account.user, device: 3, body })
  }
  await relay()
  const { id, isContested } = await sender.transfer()
  assert.deepEqual([id, isContested], ['other', true])
  const rows = await receiver.rows('historyTransfers')
  assert.equal(rows.filter((row) => !isWithheld(row, rows)).length, 1)
  await receiver.history.dismiss(rows.find(({ role }) => role === 'receiver')?.id ?? '')
  assert.equal((await receiver.transfer()).id, 'other')
})
