/** A cluster that is restored from a backup, for the sender, for the receiver, and for another device of the sender. */

import assert from 'node:assert/strict'
import { test as nodeTest, type TestContext } from 'node:test'
import { create, fromBinary, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import type { Roost } from '../src/client.js'
import { textOf } from '../src/core/body.js'
import { ROOST_CHAT, type Store, value } from '../src/core/store.js'
import { type ClientFrame, Code, type EnvelopeSchema, FileSchema, Kind, type ReceiptSchema, Relation, type Send, Status } from '../src/gen/roost/v1/messaging_pb.js'
import { account, BOB, place, Server, signedUp, type Socket, until } from './server.js'

const LEAP = 2n ** 47n
const [BACKUP_MS, WINDOW_MS] = [9_000_000n, 50_000_000n]
const LOST = [{ first: 1n, last: LEAP }]
const GROUP = 'group.friends'

const bytes = (text: string) => new TextEncoder().encode(text)
const said = ({ body, about }: Send) => `${new TextDecoder().decode(body)}${about ? ` ${Relation[about.relation]} ${(about.place?.seq ?? 0n) - LEAP}` : ''}`

/** Ann's device, and the server's side of its session. */
class Scene {
  socket!: Socket
  roost!: Roost
  rewindTo?: ReturnType<typeof place>
  readonly server = new Server()

  constructor(readonly store: Store) {}

  /** Ends the session, and welcomes the next one with the restores of these ids. */
  async connect(nowMs: bigint, ...numbers: number[]): Promise<void> {
    if (this.socket) {
      this.socket.onerror?.()
      await until(this.roost, () => this.roost.connection.is === 'offline')
      this.roost.check()
    }
    const restorations = numbers.map((number) => ({ id: BigInt(number), backupMs: BACKUP_MS, restoredMs: BACKUP_MS + 1n }))
    this.socket = await this.server.welcome(nowMs, { restorations, rewindTo: this.rewindTo, dedupWindowMs: WINDOW_MS, bodyBytesMax: 1_000 })
  }

  async next(is: ClientFrame['frame']['case']): Promise<ClientFrame['frame']> {
    const frame = await this.socket.heard.next()
    assert.equal(frame.case, is)
    return frame
  }

  /** The messages that the device sends when it has stored all frames so far. */
  async sends(): Promise<Send[]> {
    const sends: Send[] = []
    // Each round lets the device do the work that the round before has caused.
    for (let round = 0; round < 3; round++) {
      this.socket.say({ case: 'receipts', value: { receipts: [{ revision: 1n, peer: BOB }] } })
      for (;;) {
        const frame = await this.socket.heard.next()
        if (frame.case === 'send') sends.push(frame.value)
        if (frame.case === 'receiptAck' && frame.value.revision === 1n) break
      }
    }
    return sends
  }

  answer({ id, to }: Send, seq: bigint, status = Status.ACCEPTED): void {
    this.socket.say({ case: 'answer', value: { id, to, status, place: place(seq) } })
  }

  /** Writes something that the server accepts at `seq`. */
  async write(draft: Parameters<Roost['send']>[1], seq: bigint): Promise<Send> {
    await this.roost.send(BOB, draft)
    const send = (await this.next('send')).value as Send
    this.answer(send, seq)
    await this.sends()
    return send
  }

  receipt(status: Status, fields: MessageInitShape<typeof ReceiptSchema>): void {
    this.socket.say({ case: 'receipts', value: { receipts: [{ peer: BOB, incarnation: 1n, status, ...fields } as object] } })
  }

  /** Gives the device an entry of Bob, and commits the acknowledgement. */
  async push(seq: bigint, id: string, fields: MessageInitShape<typeof EnvelopeSchema> = {}): Promise<void> {
    const envelope = { id, from: BOB, device: 1, kind: Kind.TEXT, body: bytes(id), sentAtMs: BACKUP_MS, ...fields } as object
    this.socket.say({ case: 'entries', value: { incarnation: 1n, entries: [{ seq, envelope }] } })
    while ((await this.socket.heard.next()).case !== 'ack');
    this.socket.say({ case: 'ack', value: { cursor: place(seq) } })
  }

  async message(at: number) {
    return (await this.roost.messages(BOB, 100))[at] ?? assert.fail(`there is no message ${at}`)
  }

  async shown(chat = BOB): Promise<string[]> {
    return (await this.roost.messages(chat, 100)).map(({ content, sent }) => `${textOf(content) || content.is} ${sent?.is ?? ''}`.trim())
  }
}

function test(name: string, work: (scene: Scene, test: TestContext) => Promise<void>): void {
  void nodeTest(name, { timeout: 30_000 }, async (test) => {
    const scene = new Scene(await signedUp())
    scene.roost = await scene.server.open(test, scene.store)
    await scene.connect(BACKUP_MS)
    await work(scene, test)
  })
}

test('what was accepted since the backup is sent again, in order, until it is answered, and keeps its ticks', async (scene) => {
  await scene.connect(BACKUP_MS - 1_000_000n)
  await scene.write('old', 1n)
  await scene.connect(BACKUP_MS - 200_000n)
  const first = [await scene.write('margin', 2n), await scene.write('read', 3n), await scene.write('waits', 4n)]
  scene.receipt(Status.READ, { upToSeq: 3n })
  await scene.roost.send(BOB, 'new')
  first.push(...(await scene.sends()))
  let again: Send[] = []
  for (let session = 0; session < 2; session++) {
    await scene.connect(BACKUP_MS + 10n, 7)
    scene.socket.say({ case: 'receipts', value: { missedUpTo: LEAP } })
    scene.receipt(Status.DELIVERED, { upToSeq: LEAP, lost: LOST })
    again = await scene.sends()
    assert.deepEqual(again.map((send) => [said(send), send.id, send.sentAtMs]), first.map((send) => [said(send), send.id, send.sentAtMs]))
  }
  again.forEach((send, at) => scene.answer(send, at === 0 ? 2n : LEAP + BigInt(at)))
  scene.receipt(Status.DELIVERED, { upToSeq: LEAP + 1n, lost: LOST })
  scene.receipt(Status.EXPIRED, { exactly: [{ first: 4n, last: 4n }] })
  await scene.sends()
  assert.deepEqual(await scene.shown(), ['old read', 'margin read', 'read read', 'waits accepted', 'new accepted'])
  await scene.connect(BACKUP_MS + 20n, 7)
  assert.deepEqual(await scene.sends(), [])
  await scene.connect(BACKUP_MS + 30n, 7, 9)
  assert.deepEqual((await scene.sends()).map(said), ['margin', 'read', 'waits', 'new'])
})

test('after a second restore with lower seqs, entries arrive and old watermarks cover no new message', async (scene) => {
  const [first, second] = [8n * LEAP, 4n * LEAP]
  await scene.push(1n, 'shared')
  await scene.connect(BACKUP_MS + 10n, 1)
  await scene.push(first, 'first history')
  await scene.roost.send(BOB, 'delivered')
  for (const send of await scene.sends()) scene.answer(send, first)
  scene.receipt(Status.DELIVERED, { upToSeq: first })
  await scene.sends()

  scene.rewindTo = place(1n)
  await scene.connect(BACKUP_MS + 20n, 2)
  for (const send of await scene.sends()) scene.answer(send, second)
  await scene.push(second, 'second history')
  await scene.roost.send(BOB, 'new')
  for (const send of await scene.sends()) scene.answer(send, second + 1n)
  await scene.sends()
  assert.deepEqual(await scene.shown(), ['shared', 'first history', 'delivered delivered', 'second history', 'new accepted'])
  assert.deepEqual(await scene.store.read((rows) => value(rows, 'beforeJumps')), [1, Number(first), 1])
})

test('a resent group message names the last removal before it, and expires if that is undone', async (scene) => {
  await scene.roost.send(GROUP, 'secret')
  const { id, to } = (await scene.next('send')).value as Send
  scene.socket.say({ case: 'answer', value: { id, to, status: Status.ACCEPTED, place: place(9n), lastRemovalSeq: 8n } })
  await scene.sends()
  await scene.connect(BACKUP_MS + 10n, 1)
  assert.deepEqual((await scene.sends()).map(({ lastRemoval }) => lastRemoval?.seq), [8n])
  scene.socket.say({ case: 'answer', value: { id, to, status: Status.REFUSED, error: { code: Code.FORBIDDEN } } })
  await scene.sends()
  assert.deepEqual(await scene.shown(GROUP), ['secret expired'])
})

test('references wait for the new places, and no edited, deleted or removed text is sent again', async (scene) => {
  for (const [at, text] of ['misspelt', 'secret', 'removed'].entries()) await scene.write(text, BigInt(at + 1))
  await scene.write({ is: 'edit', text: 'edited', of: await scene.message(0) }, 4n)
  await scene.write({ is: 'edit', text: 'top secret', of: await scene.message(1) }, 5n)
  await scene.write({ is: 'deletion', of: await scene.message(1) }, 6n)
  await scene.write({ is: 'reaction', emoji: '👍', to: await scene.message(0) }, 7n)
  await scene.roost.remove(await scene.message(2))
  await scene.roost.send(BOB, { is: 'text', text: 'new', replyTo: await scene.message(0) })
  await scene.connect(BACKUP_MS + 10n, 1)
  const messages = await scene.sends()
  assert.deepEqual(messages.map(said), ['edited', ''])
  messages.forEach((send, at) => scene.answer(send, LEAP + BigInt(at + 1)))
  assert.deepEqual((await scene.sends()).map(said), ['edited EDIT 1', ' DELETION 2', '👍 REACTION 1', 'new REPLY 1'])
})

test('a message that the restored server refuses has expired, unless it is delivered or the backup has it', async (scene) => {
  for (const [at, text] of ['delivered', 'kept', 'too old', 'no room'].entries()) await scene.write(text, BigInt(at + 1))
  scene.receipt(Status.DELIVERED, { upToSeq: 1n })
  await scene.connect(BACKUP_MS + 10n, 1)
  for (const [at, { id, to }] of (await scene.sends()).entries()) {
    scene.socket.say({ case: 'answer', value: { id, to, status: Status.REFUSED, error: { code: at % 3 ? Code.ID_TOO_OLD : Code.QUEUE_FULL } } })
  }
  for (const send of await scene.sends()) scene.answer(send, send.statusOf?.seq ?? 0n, send.statusOf?.seq === 2n ? Status.ACCEPTED : Status.EXPIRED)
  await scene.sends()
  assert.deepEqual(await scene.shown(), ['delivered delivered', 'kept accepted', 'too old expired', 'no room expired'])
})

test('nothing is sent again, or kept for it, after the window', async (scene) => {
  await scene.write('sent', 1n)
  await scene.push(1n, 'received')
  await scene.connect(BACKUP_MS + 2n * WINDOW_MS, 1)
  assert.deepEqual(await scene.sends(), [])
  assert.deepEqual(await scene.store.read(async (rows) => [await rows.scan('acceptances'), await rows.scan('origins')]), [[], []])
})

for (const [outcome, file] of [['succeeds', 'file2'], ['fails', 'file1']]) {
  test(`a file is uploaded again, and later messages wait until that ${outcome}`, async (scene, test) => {
    let uploads = 0
    let finish = () => {}
    const finished = new Promise<void>((resolve) => (finish = resolve))
    test.mock.method(globalThis, 'fetch', async (_: string, { method }: RequestInit) => {
      if (method === 'POST' && ++uploads === 2) await finished
      if (uploads === 2 && outcome === 'fails') return Response.json({ code: 'QUEUE_FULL' }, { status: 400 })
      return new Response(null, { headers: { location: `/media/ann/file${uploads}`, 'upload-offset': '4' } })
    })
    const first = await scene.write({ is: 'file', name: 'lake', content: new Blob(['lake']) }, 1n)
    await scene.write('behind', 2n)
    await scene.connect(BACKUP_MS + 10n, 1)
    assert.deepEqual(await scene.sends(), [])
    finish()
    const [again, behind] = [(await scene.next('send')).value as Send, (await scene.next('send')).value as Send]
    assert.deepEqual([again.id, again.sentAtMs, fromBinary(FileSchema, again.body).id, said(behind)], [first.id, first.sentAtMs, file, 'behind'])
    assert.deepEqual(await scene.shown(), ['lake accepted', 'behind accepted'])
  })
}

test('a message that comes again is shown once, and references to both places find it', async (scene) => {
  for (const [at, id] of ['one', 'deleted', 'removed'].entries()) await scene.push(BigInt(at + 1), id)
  await scene.push(4n, 'deletion', { about: { relation: Relation.DELETION, author: BOB, place: place(2n) } })
  await scene.roost.remove(await scene.message(2))
  await scene.connect(BACKUP_MS + 10n, 1)
  for (const [at, id] of ['one', 'deleted', 'removed', 'lost'].entries()) await scene.push(LEAP + BigInt(at + 1), id)
  await scene.push(LEAP + 5n, 'edited', { about: { relation: Relation.EDIT, author: BOB, place: place(LEAP + 1n) } })
  await scene.push(LEAP + 6n, '👍', { about: { relation: Relation.REACTION, author: BOB, place: place(1n) } })
  await scene.push(LEAP + 7n, 'one', { device: 2 })
  await scene.push(LEAP + 8n, 'one', { sentAtMs: BACKUP_MS + WINDOW_MS })
  assert.deepEqual(await scene.shown(), ['edited', 'deleted', 'lost', 'one', 'one'])
  const { reactions, place: now } = await scene.message(0)
  assert.deepEqual([reactions, now?.seq, (await scene.roost.chat(BOB)).unread], [{ [BOB]: '👍' }, Number(LEAP + 1n), 6])
})

test('a chat that was read is marked again, at the old place and at the new one', async (scene) => {
  const marked = async () => {
    const { value } = await scene.next('read')
    assert.ok(value && 'upTo' in value)
    scene.socket.say({ case: 'read', value: { from: GROUP, upTo: value.upTo } })
    await scene.sends()
    return [value.upTo?.seq, value.place?.seq]
  }
  await scene.push(1n, 'one', { group: GROUP, place: place(5n) })
  await scene.roost.change(GROUP, { isAsking: false })
  await scene.roost.markRead(GROUP)
  assert.deepEqual(await marked(), [1n, 5n])
  await scene.connect(BACKUP_MS + 10n, 1)
  await scene.sends()
  scene.socket.say({ case: 'ack', value: { cursor: place(1n) } })
  assert.deepEqual(await marked(), [1n, 5n])
  await scene.push(LEAP + 1n, 'one', { group: GROUP, place: place(LEAP + 5n) })
  assert.deepEqual(await marked(), [LEAP + 1n, LEAP + 5n])
  assert.deepEqual(await scene.shown(GROUP), ['one'])
})

test('a copy that comes again gets the ticks of its new place', async (scene) => {
  const copy = (seq: bigint) => ({ from: account.user, device: 2, to: BOB, place: place(seq) })
  await scene.push(1n, 'one', copy(1n))
  await scene.push(2n, 'two', copy(2n))
  await scene.push(LEAP + 1n, 'one', copy(LEAP + 1n))
  scene.receipt(Status.DELIVERED, { upToSeq: LEAP + 1n, lost: LOST })
  await scene.push(LEAP + 2n, 'two', copy(LEAP + 2n))
  assert.deepEqual(await scene.shown(), ['one delivered', 'two accepted'])
})

test('a picture whose file was lost is loaded when its message comes again', async (scene, test) => {
  test.mock.method(globalThis, 'fetch', async (url: string) => (url.includes('/new') ? new Response('lake') : Response.json({ code: 'NOT_FOUND' }, { status: 404 })))
  const picture = (id: string) => ({ kind: Kind.FILE, body: toBinary(FileSchema, create(FileSchema, { id, type: 'image/png', size: 4n })) })
  const file = async () => {
    const { content } = await scene.message(0)
    return content.is === 'file' ? content.file : undefined
  }
  await scene.push(1n, 'lake', picture('old'))
  await until(scene.roost, async () => (await file())?.isGone)
  await scene.push(LEAP + 1n, 'lake', picture('new'))
  await until(scene.roost, async () => (await file())?.isHere)
  assert.deepEqual([await scene.shown(), (await file())?.isGone], [['file'], undefined])
})

test('the leap says that messages may be missing, and hides no other gap', async (scene) => {
  scene.socket.say({ case: 'entries', value: { incarnation: 1n, skipped: [...LOST, { first: LEAP + 1n, last: LEAP + 2n }] } })
  await scene.sends()
  assert.deepEqual((await scene.roost.messages(ROOST_CHAT, 9)).map(({ content }) => content.is === 'gap' && content.isLoss), [true, false])
})
