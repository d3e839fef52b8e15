/**
 * Tests how a restore from backup affects the sender, the recipient and the sender's other device.
 */

import assert from 'node:assert/strict'
import { test as nodeTest, type TestContext } from 'node:test'
import { create, fromBinary, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import type { Roost } from '../src/client.js'
import { getText } from '../src/core/body.js'
import { SYSTEM_CHAT } from '../src/core/ids.js'
import { getMetadata, type Store } from '../src/core/store.js'
import {
  type ClientFrame,
  Code,
  type EnvelopeSchema,
  FileSchema,
  Kind,
  type ReceiptSchema,
  Relation,
  type Send,
  Status,
} from '../src/gen/roost/v1/messaging_pb.js'
import {
  account,
  BOB,
  cursor,
  MockServer,
  type MockSocket,
  messageRef,
  REF_BASE,
  signedUpStore,
  until,
} from './mock_server.js'

const JUMP = 2n ** 47n
const [BACKUP_MS, WINDOW_MS] = [9_000_000n, 50_000_000n]
const LOST = [{ first: REF_BASE + 1n, last: REF_BASE + JUMP }]
const GROUP = 'group.friends'

const bytes = (text: string) => new TextEncoder().encode(text)

/** Formats a message as its text, followed by its relation and its target's seq after the jump. */
function describe({ body, relatesTo }: Send): string {
  const text = new TextDecoder().decode(body)
  if (!relatesTo) return text
  const seq = (relatesTo.messageRef?.seq ?? 0n) - REF_BASE - JUMP
  return `${text} ${Relation[relatesTo.relation]} ${seq}`
}

/** Ann's device and the server side of its session. */
class Scenario {
  socket!: MockSocket
  roost!: Roost
  rewindTo?: ReturnType<typeof messageRef>
  readonly server = new MockServer()

  constructor(readonly store: Store) {}

  /** Closes the current session and accepts the next one, reporting the given restores. */
  async connect(nowMs: bigint, ...restoreIds: number[]): Promise<void> {
    if (this.socket) {
      this.socket.onerror?.()
      await until(this.roost, () => this.roost.connection.type === 'offline')
      this.roost.reconnect()
    }
    const restores = restoreIds.map((id) => ({
      id: BigInt(id),
      backupMs: BACKUP_MS,
      restoredMs: BACKUP_MS + 1n,
    }))
    this.socket = await this.server.welcome(nowMs, {
      restores,
      rewindTo: this.rewindTo,
      dedupWindowMs: WINDOW_MS,
      bodyBytesMax: 1_000,
    })
  }

  async next(expected: ClientFrame['frame']['case']): Promise<ClientFrame['frame']> {
    const frame = await this.socket.received.next()
    assert.equal(frame.case, expected)
    return frame
  }

  /** Returns the messages that the device sends after processing all frames so far. */
  async drainSends(): Promise<Send[]> {
    const sends: Send[] = []
    // Each round lets the device finish the work that the previous round triggered.
    for (let round = 0; round < 3; round++) {
      this.socket.emit({ case: 'receipts', value: { receipts: [{ revision: 1n, peer: BOB }] } })
      for (;;) {
        const frame = await this.socket.received.next()
        if (frame.case === 'send') sends.push(frame.value)
        if (frame.case === 'receiptAck' && frame.value.revision === 1n) break
      }
    }
    return sends
  }

  respond({ id, to }: Send, seq: bigint, status = Status.ACCEPTED): void {
    this.socket.emit({ case: 'send', value: { id, to, status, messageRef: messageRef(seq) } })
  }

  /** Sends a draft and accepts it at `seq`. */
  async sendAndAccept(draft: Parameters<Roost['send']>[1], seq: bigint): Promise<Send> {
    await this.roost.send(BOB, draft)
    const send = (await this.next('send')).value as Send
    this.respond(send, seq)
    await this.drainSends()
    return send
  }

  receipt(status: Status, fields: MessageInitShape<typeof ReceiptSchema>): void {
    this.socket.emit({
      case: 'receipts',
      value: { receipts: [{ peer: BOB, incarnation: 1n, status, ...fields } as object] },
    })
  }

  /** Delivers an entry from Bob and confirms its acknowledgment. */
  async push(
    seq: bigint,
    id: string,
    fields: MessageInitShape<typeof EnvelopeSchema> = {},
  ): Promise<void> {
    const envelope = {
      id,
      from: BOB,
      device: 1,
      kind: Kind.TEXT,
      body: bytes(id),
      sentAtMs: BACKUP_MS,
      messageRef: messageRef(seq),
      ...fields,
    } as object
    this.socket.emit({ case: 'entries', value: { incarnation: 1n, entries: [{ seq, envelope }] } })
    while ((await this.socket.received.next()).case !== 'ack');
    this.socket.emit({ case: 'ack', value: { cursor: cursor(seq) } })
  }

  async message(index: number) {
    return (
      (await this.roost.getMessages(BOB, 100))[index] ??
      assert.fail(`message ${index} does not exist`)
    )
  }

  async transcript(chat = BOB): Promise<string[]> {
    return (await this.roost.getMessages(chat, 100)).map(({ content, status }) =>
      `${getText(content) || content.type} ${status?.type ?? ''}`.trim(),
    )
  }
}

function test(name: string, fn: (scenario: Scenario, test: TestContext) => Promise<void>): void {
  void nodeTest(name, { timeout: 30_000 }, async (test) => {
    const scenario = new Scenario(await signedUpStore())
    scenario.roost = await scenario.server.open(test, scenario.store)
    await scenario.connect(BACKUP_MS)
    await fn(scenario, test)
  })
}

test('messages since the backup are resent in order and keep their status', async (scenario) => {
  await scenario.connect(BACKUP_MS - 1_000_000n)
  await scenario.sendAndAccept('old', 1n)
  await scenario.connect(BACKUP_MS - 200_000n)
  const first = [
    await scenario.sendAndAccept('margin', 2n),
    await scenario.sendAndAccept('read', 3n),
    await scenario.sendAndAccept('waits', 4n),
  ]
  scenario.receipt(Status.READ, { upToSeq: REF_BASE + 3n })
  await scenario.roost.send(BOB, 'new')
  first.push(...(await scenario.drainSends()))
  let resent: Send[] = []
  for (let session = 0; session < 2; session++) {
    await scenario.connect(BACKUP_MS + 10n, 7)
    scenario.socket.emit({ case: 'receipts', value: { missedUpTo: JUMP } })
    scenario.receipt(Status.DELIVERED, { upToSeq: REF_BASE + JUMP, lost: LOST })
    resent = await scenario.drainSends()
    assert.deepEqual(
      resent.map((send) => [describe(send), send.id, send.sentAtMs]),
      first.map((send) => [describe(send), send.id, send.sentAtMs]),
    )
  }
  for (const [index, send] of resent.entries())
    scenario.respond(send, index === 0 ? 2n : JUMP + BigInt(index))
  scenario.receipt(Status.DELIVERED, { upToSeq: REF_BASE + JUMP + 1n, lost: LOST })
  scenario.receipt(Status.EXPIRED, { ranges: [{ first: REF_BASE + 4n, last: REF_BASE + 4n }] })
  await scenario.drainSends()
  assert.deepEqual(await scenario.transcript(), [
    'old read',
    'margin read',
    'read read',
    'waits accepted',
    'new accepted',
  ])
  await scenario.connect(BACKUP_MS + 20n, 7)
  assert.deepEqual(await scenario.drainSends(), [])
  await scenario.connect(BACKUP_MS + 30n, 7, 9)
  assert.deepEqual((await scenario.drainSends()).map(describe), ['margin', 'read', 'waits', 'new'])
})

test('a second restore with lower seqs resets the cursor and watermarks', async (scenario) => {
  const [first, second] = [8n * JUMP, 4n * JUMP]
  await scenario.push(1n, 'shared')
  await scenario.connect(BACKUP_MS + 10n, 1)
  await scenario.push(first, 'first history')
  await scenario.roost.send(BOB, 'delivered')
  for (const send of await scenario.drainSends()) scenario.respond(send, first)
  scenario.receipt(Status.DELIVERED, { upToSeq: REF_BASE + first })
  await scenario.drainSends()

  scenario.rewindTo = cursor(1n)
  await scenario.connect(BACKUP_MS + 20n, 2)
  for (const send of await scenario.drainSends()) scenario.respond(send, second)
  await scenario.push(second, 'second history', { order: REF_BASE + second + 1n })
  await scenario.roost.send(BOB, 'new')
  for (const send of await scenario.drainSends()) scenario.respond(send, second + 2n)
  await scenario.drainSends()
  assert.deepEqual(await scenario.transcript(), [
    'shared',
    'delivered delivered',
    'second history',
    'new accepted',
    'first history',
  ])
  assert.deepEqual(await scenario.store.read((tx) => getMetadata(tx, 'seqsBeforeGaps')), [
    1,
    Number(first),
    1,
  ])
})

test('a group message expires if the restore undid a member removal', async (scenario) => {
  await scenario.roost.send(GROUP, 'secret')
  const { id, to } = (await scenario.next('send')).value as Send
  scenario.socket.emit({
    case: 'send',
    value: { id, to, status: Status.ACCEPTED, messageRef: messageRef(9n), lastRemovalSeq: 8n },
  })
  await scenario.drainSends()
  await scenario.connect(BACKUP_MS + 10n, 1)
  assert.deepEqual(
    (await scenario.drainSends()).map(({ lastRemoval }) => lastRemoval?.seq),
    [8n],
  )
  scenario.socket.emit({
    case: 'send',
    value: { id, to, status: Status.REJECTED, error: { code: Code.FORBIDDEN } },
  })
  await scenario.drainSends()
  assert.deepEqual(await scenario.transcript(GROUP), ['secret expired'])
})

test('references use the new refs, and replaced text is never resent', async (scenario) => {
  for (const [index, text] of ['misspelled', 'secret', 'removed'].entries())
    await scenario.sendAndAccept(text, BigInt(index + 1))
  await scenario.sendAndAccept(
    { type: 'edit', text: 'edited', target: await scenario.message(0) },
    4n,
  )
  await scenario.sendAndAccept(
    { type: 'edit', text: 'top secret', target: await scenario.message(1) },
    5n,
  )
  await scenario.sendAndAccept({ type: 'deletion', target: await scenario.message(1) }, 6n)
  await scenario.sendAndAccept(
    { type: 'reaction', emoji: '👍', target: await scenario.message(0) },
    7n,
  )
  await scenario.roost.deleteLocally(await scenario.message(2))
  await scenario.roost.send(BOB, { type: 'text', text: 'new', replyTo: await scenario.message(0) })
  await scenario.connect(BACKUP_MS + 10n, 1)
  const messages = await scenario.drainSends()
  assert.deepEqual(messages.map(describe), ['edited', ''])
  for (const [index, send] of messages.entries()) scenario.respond(send, JUMP + BigInt(index + 1))
  assert.deepEqual((await scenario.drainSends()).map(describe), [
    'edited EDIT 1',
    ' DELETION 2',
    '👍 REACTION 1',
    'new REPLY 1',
  ])
})

test('a rejected resend expires unless it was delivered or backed up', async (scenario) => {
  for (const [index, text] of ['delivered', 'kept', 'too old', 'queue full'].entries())
    await scenario.sendAndAccept(text, BigInt(index + 1))
  scenario.receipt(Status.DELIVERED, { upToSeq: REF_BASE + 1n })
  await scenario.connect(BACKUP_MS + 10n, 1)
  for (const [index, { id, to }] of (await scenario.drainSends()).entries()) {
    scenario.socket.emit({
      case: 'send',
      value: {
        id,
        to,
        status: Status.REJECTED,
        error: { code: index % 3 ? Code.ID_TOO_OLD : Code.QUEUE_FULL },
      },
    })
  }
  for (const send of await scenario.drainSends())
    scenario.respond(
      send,
      (send.statusOf?.seq ?? 0n) - REF_BASE,
      send.statusOf?.seq === REF_BASE + 2n ? Status.ACCEPTED : Status.EXPIRED,
    )
  await scenario.drainSends()
  assert.deepEqual(await scenario.transcript(), [
    'delivered delivered',
    'kept accepted',
    'too old expired',
    'queue full expired',
  ])
})

test('nothing is resent or retained after the dedup window', async (scenario) => {
  await scenario.sendAndAccept('sent', 1n)
  await scenario.push(1n, 'received')
  await scenario.connect(BACKUP_MS + 2n * WINDOW_MS, 1)
  assert.deepEqual(await scenario.drainSends(), [])
  assert.deepEqual(
    await scenario.store.read(async (tx) => [await tx.scan('accepted'), await tx.scan('dedup')]),
    [[], []],
  )
})

for (const [outcome, file] of [
  ['succeeds', 'file2'],
  ['fails', 'file1'],
]) {
  test(`later messages wait until a re-upload ${outcome}`, async (scenario, test) => {
    let uploads = 0
    let finish = () => {}
    const finished = new Promise<void>((resolve) => (finish = resolve))
    test.mock.method(globalThis, 'fetch', async (url: string, { method }: RequestInit) => {
      if (!url.includes('/media')) throw new Error('unreachable')
      if (method === 'POST' && ++uploads === 2) await finished
      if (uploads === 2 && outcome === 'fails')
        return Response.json({ code: 'QUEUE_FULL' }, { status: 400 })
      return new Response(null, {
        headers: { location: `/media/ann/file${uploads}`, 'upload-offset': '4' },
      })
    })
    const first = await scenario.sendAndAccept(
      { type: 'file', name: 'lake', content: new Blob(['lake']) },
      1n,
    )
    await scenario.sendAndAccept('later', 2n)
    await scenario.connect(BACKUP_MS + 10n, 1)
    assert.deepEqual(await scenario.drainSends(), [])
    finish()
    const [resent, following] = [
      (await scenario.next('send')).value as Send,
      (await scenario.next('send')).value as Send,
    ]
    assert.deepEqual(
      [resent.id, resent.sentAtMs, fromBinary(FileSchema, resent.body).id, describe(following)],
      [first.id, first.sentAtMs, file, 'later'],
    )
    assert.deepEqual(await scenario.transcript(), ['lake accepted', 'later accepted'])
  })
}

test('a redelivered message is shown once, and both of its refs resolve', async (scenario) => {
  for (const [index, id] of ['one', 'deleted', 'removed'].entries())
    await scenario.push(BigInt(index + 1), id)
  await scenario.push(4n, 'deletion', {
    body: new Uint8Array(),
    relatesTo: { relation: Relation.DELETION, author: BOB, messageRef: messageRef(2n) },
  })
  await scenario.roost.deleteLocally(await scenario.message(2))
  await scenario.connect(BACKUP_MS + 10n, 1)
  for (const [index, id] of ['one', 'deleted', 'removed', 'lost'].entries())
    await scenario.push(JUMP + BigInt(index + 1), id)
  await scenario.push(JUMP + 5n, 'edited', {
    relatesTo: { relation: Relation.EDIT, author: BOB, messageRef: messageRef(JUMP + 1n) },
  })
  await scenario.push(JUMP + 6n, '👍', {
    relatesTo: { relation: Relation.REACTION, author: BOB, messageRef: messageRef(1n) },
  })
  await scenario.push(JUMP + 7n, 'one', { device: 2 })
  await scenario.push(JUMP + 8n, 'one', { sentAtMs: BACKUP_MS + WINDOW_MS })
  assert.deepEqual(await scenario.transcript(), ['edited', 'deleted', 'lost', 'one', 'one'])
  const { reactions, messageRef: current, queuePosition } = await scenario.message(0)
  assert.equal(queuePosition?.seq, Number(JUMP + 1n))
  assert.deepEqual(
    [reactions, current?.seq, (await scenario.roost.getChat(BOB)).unread],
    [{ [BOB]: '👍' }, Number(REF_BASE + JUMP + 1n), 3],
  )
})

test('the read mark is resent for both the old and the new ref', async (scenario) => {
  const confirmReadMark = async () => {
    const { value } = await scenario.next('read')
    assert.ok(value && 'upTo' in value)
    scenario.socket.emit({ case: 'read', value: { from: GROUP, upTo: value.upTo } })
    await scenario.drainSends()
    return [value.upTo?.seq, value.messageRef?.seq]
  }
  await scenario.push(1n, 'one', { group: GROUP, messageRef: cursor(5n) })
  await scenario.roost.updateChat(GROUP, { isMessageRequest: false })
  await scenario.roost.markRead(GROUP)
  assert.deepEqual(await confirmReadMark(), [1n, 5n])
  await scenario.connect(BACKUP_MS + 10n, 1)
  await scenario.drainSends()
  scenario.socket.emit({ case: 'ack', value: { cursor: cursor(1n) } })
  assert.deepEqual(await confirmReadMark(), [1n, 5n])
  await scenario.push(JUMP + 1n, 'one', { group: GROUP, messageRef: cursor(JUMP + 5n) })
  assert.deepEqual(await confirmReadMark(), [JUMP + 1n, JUMP + 5n])
  assert.deepEqual(await scenario.transcript(GROUP), ['one'])
})

test('a redelivered copy gets the status of its new ref', async (scenario) => {
  const copy = (seq: bigint) => ({
    from: account.user,
    device: 2,
    to: BOB,
    messageRef: messageRef(seq),
  })
  await scenario.push(1n, 'one', copy(1n))
  await scenario.push(2n, 'two', copy(2n))
  await scenario.push(JUMP + 1n, 'one', copy(JUMP + 1n))
  scenario.receipt(Status.DELIVERED, { upToSeq: REF_BASE + JUMP + 1n, lost: LOST })
  await scenario.push(JUMP + 2n, 'two', copy(JUMP + 2n))
  assert.deepEqual(await scenario.transcript(), ['one delivered', 'two accepted'])
})

test('a lost image is downloaded when its message is redelivered', async (scenario, test) => {
  test.mock.method(globalThis, 'fetch', async (url: string) =>
    url.includes('/new')
      ? new Response('lake')
      : Response.json({ code: 'NOT_FOUND' }, { status: 404 }),
  )
  const image = (id: string) => ({
    kind: Kind.FILE,
    body: toBinary(FileSchema, create(FileSchema, { id, type: 'image/png', size: 4n })),
  })
  const file = async () => {
    const { content } = await scenario.message(0)
    return content.type === 'file' ? content.file : undefined
  }
  await scenario.push(1n, 'lake', image('old'))
  await until(scenario.roost, async () => (await file())?.isExpired)
  await scenario.push(JUMP + 1n, 'lake', image('new'))
  await until(scenario.roost, async () => (await file())?.isDownloaded)
  assert.deepEqual([await scenario.transcript(), (await file())?.isExpired], [['file'], undefined])
})

test('a seq jump is reported as a rollback and does not hide other gaps', async (scenario) => {
  scenario.socket.emit({
    case: 'entries',
    value: { incarnation: 1n, skipped: [...LOST, { first: JUMP + 1n, last: JUMP + 2n }] },
  })
  await scenario.drainSends()
  assert.deepEqual(
    (await scenario.roost.getMessages(SYSTEM_CHAT, 9)).map(
      ({ content }) => content.type === 'gap' && content.isRollback,
    ),
    [true, false],
  )
})
