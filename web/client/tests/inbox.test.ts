import assert from 'node:assert/strict'
import { beforeEach, test } from 'node:test'
import 'fake-indexeddb/auto'
import { create, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import { takeEntries } from '../src/core/inbox.js'
import { answered, type Draft, write, writeAgain } from '../src/core/outbox.js'
import { type Account, keep, type Message, PRESENCE_HIDDEN, ROOST_CHAT, type Store, value } from '../src/core/store.js'
import { takeReceipts } from '../src/core/ticks.js'
import {
  EntriesSchema,
  type Envelope,
  EnvelopeSchema,
  FileSchema,
  Kind,
  NoticeSchema,
  type ReceiptSchema,
  ReceiptsSchema,
  Relation,
  SendAnswerSchema,
  Status,
} from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'

const [ANN, BOB, GROUP] = ['+4915100000001', '+4915100000002', 'group.friends']
const account: Account = { user: ANN, device: 1, key: new Uint8Array(32), deviceName: 'browser' }
let store: Store
let names = 0

beforeEach(async () => {
  store = await openIndexedDb(`inbox-${names++}`)
  await store.write(async (rows) => keep(rows, 'account', account))
})

type Fields = Parameters<typeof create<typeof EnvelopeSchema>>[1]

const text = (text: string, fields: Fields = {}): Envelope =>
  create(EnvelopeSchema, { id: text, from: BOB, kind: Kind.TEXT, body: new TextEncoder().encode(text), sentAtMs: 5n, ...fields })

async function receive(first: number, ...envelopes: Envelope[]): Promise<void> {
  const entries = envelopes.map((envelope, at) => ({ seq: BigInt(first + at), envelope }))
  await store.write((rows) => takeEntries(rows, account, create(EntriesSchema, { incarnation: 1n, entries }), 1_000))
}

const notice = (notice: MessageInitShape<typeof NoticeSchema>['notice']): Envelope =>
  create(EnvelopeSchema, { kind: Kind.NOTICE, body: toBinary(NoticeSchema, create(NoticeSchema, { notice })) })

const about = (relation: Relation, author: string, seq: bigint) => ({ relation, author, place: { incarnation: 1n, seq } })

const queue = (draft: Draft, id: string, to = BOB): Promise<void> => store.write((rows) => write(rows, account, to, draft, id, 1_000))

/** The server accepts a message of the outbox at `seq`. Without one it refuses the message. */
async function answer(id: string, seq?: number): Promise<void> {
  const fields = seq ? { status: Status.ACCEPTED, place: { incarnation: 1n, seq: BigInt(seq) } } : { status: Status.REFUSED }
  await store.write(async (rows) => {
    const queued = (await rows.scan('outbox')).find((queued) => queued.id === id)
    assert.ok(queued)
    await answered(rows, queued, create(SendAnswerSchema, fields), 1_000)
  })
}

async function send(text: string, id: string, seq: number, to = BOB): Promise<void> {
  await queue({ is: 'text', text }, id, to)
  await answer(id, seq)
}

const receipt = (fields: MessageInitShape<typeof ReceiptSchema>) =>
  store.write((rows) => takeReceipts(rows, create(ReceiptsSchema, { receipts: [{ peer: BOB, incarnation: 1n, ...fields }] } as object)))

const chatRow = (id: string) => store.read((rows) => rows.get('chats', id))

const messages = (chat: string): Promise<Message[]> =>
  store.read((rows) => rows.scan('messages', { first: [chat], last: [chat, Infinity] }))

const shown = async (chat: string): Promise<string[]> =>
  (await messages(chat)).map(({ content }) => ('text' in content ? content.text : content.is))

const ticks = async (chat: string) => (await messages(chat)).map(({ sent }) => sent?.is)

test('entries that come again are not stored twice, and count once as unread', async () => {
  await receive(1, text('one'), text('two'))
  await receive(2, text('two'), text('three'))
  assert.deepEqual(await shown(BOB), ['one', 'two', 'three'])
  const [chat, cursor] = await store.read(async (rows) => [await rows.get('chats', BOB), await value(rows, 'cursor')] as const)
  assert.equal(chat?.unread, 3)
  assert.deepEqual(cursor, { incarnation: 1, seq: 3 })
})

test('a message from another device of the user is shown as sent, and reads the chat', async () => {
  await receive(1, text('hello'), text('hi Bob', { from: ANN, to: BOB, place: { incarnation: 4n, seq: 7n } }))
  assert.deepEqual(await ticks(BOB), [undefined, 'accepted'])
  assert.equal((await store.read((rows) => rows.get('chats', BOB)))?.unread, 0)
})

test('a tick never goes back: not for an old receipt, a loss on the server, or a new account of the recipient', async () => {
  for (const seq of [1, 2, 3]) await send(`text ${seq}`, `id ${seq}`, seq)
  await receipt({ status: Status.DELIVERED, upToSeq: 2n })
  await receipt({ status: Status.READ, upToSeq: 2n ** 33n, lost: [{ first: 2n, last: 2n ** 32n }] })
  await receipt({ status: Status.DELIVERED, upToSeq: 1n })
  await receipt({ status: Status.READ, upToSeq: 3n, incarnation: 2n })
  assert.deepEqual(await ticks(BOB), ['read', 'delivered', 'expired'])
})

test('receipts that come before the first copy of a chat count for it, however long their ranges are', async () => {
  await receipt({ status: Status.EXPIRED, exactly: [{ first: 1n, last: 50_000n }] })
  await receipt({ status: Status.DELIVERED, upToSeq: 50_001n })
  const copy = (seq: bigint) => text(`${seq}`, { from: ANN, to: BOB, place: { incarnation: 1n, seq } })
  await receive(1, copy(50_000n), copy(50_001n), copy(50_002n))
  assert.deepEqual(await ticks(BOB), ['expired', 'delivered', 'accepted'])
})

test('after missed receipts each open message is asked for, and one that the server has forgotten keeps its one tick', async () => {
  const open = Array.from({ length: 1_100 }, (_, at) => at + 1)
  await store.write(async (rows) => {
    rows.put('chats', { id: BOB, atMs: 0, unread: 0 })
    for (const seq of open) {
      const message = { chat: BOB, order: seq, id: `${seq}`, author: ANN, isMine: true, atMs: 0, sentAtMs: 1 }
      rows.put('messages', { ...message, content: { is: 'deleted' }, sent: { is: 'accepted' }, place: { incarnation: 1, seq } })
    }
    rows.put('places', { chat: BOB, side: 1, incarnation: 1, seq: 1, order: 1 })
    await takeReceipts(rows, create(ReceiptsSchema, { missedUpTo: 9n }))
  })
  assert.deepEqual((await store.read((rows) => rows.scan('outbox'))).map(({ statusOf }) => statusOf?.seq), open)
  await answer('1')
  await receipt({ status: Status.DELIVERED, upToSeq: 1n })
  assert.equal((await ticks(BOB))[0], 'accepted')
})

test('edits, reactions and deletions change the message that they are about', async () => {
  await receive(1, text('good mornin'), text('bad idea'))
  await send('my own', 'id', 1)
  await receive(
    3,
    text('good morning', { about: about(Relation.EDIT, BOB, 1n) }),
    text('', { about: about(Relation.DELETION, BOB, 2n) }),
    text('👍', { about: about(Relation.REACTION, ANN, 1n) }),
  )
  assert.deepEqual(await shown(BOB), ['good morning', 'deleted', 'my own'])
  assert.deepEqual((await messages(BOB))[2]?.reactions, { [BOB]: '👍' })
})

test('only its author changes a message', async () => {
  await send('my own', 'id', 1)
  await receive(1, text('forged', { about: about(Relation.EDIT, ANN, 1n) }), text('', { about: about(Relation.DELETION, ANN, 1n) }))
  assert.deepEqual(await shown(BOB), ['my own'])
})

test('a reaction that comes before the answer to its message is not lost', async () => {
  await queue({ is: 'text', text: 'hello' }, 'id')
  await receive(1, text('👍', { about: about(Relation.REACTION, ANN, 7n) }))
  await answer('id', 7)
  assert.deepEqual((await messages(BOB))[0]?.reactions, { [BOB]: '👍' })
})

test('a refused edit, reaction or deletion is undone', async () => {
  await send('before', 'id', 1)
  const [of] = await messages(BOB)
  assert.ok(of)
  const drafts: Draft[] = [{ is: 'edit', text: 'after', of }, { is: 'deletion', of }, { is: 'reaction', emoji: '👍', to: of }]
  const seen = async () => [await shown(BOB), (await messages(BOB))[0]?.reactions ?? {}]
  for (const draft of drafts) {
    await queue(draft, draft.is)
    assert.notDeepEqual(await seen(), [['before'], {}])
    await answer(draft.is)
    assert.deepEqual(await seen(), [['before'], {}])
  }
})

test('a refused message is sent again once, also after a double click', async () => {
  await queue({ is: 'text', text: 'hello' }, 'id')
  await answer('id')
  const order = (await messages(BOB))[0]?.order ?? 0
  for (const id of ['first', 'second']) await store.write((rows) => writeAgain(rows, account, BOB, order, id, 1_000))
  assert.deepEqual((await messages(BOB)).map(({ id }) => id), ['first'])
})

test('a message to oneself is shown once', async () => {
  await send('note', 'note', 1, ANN)
  await receive(1, text('note', { from: ANN, device: account.device }))
  assert.deepEqual(await shown(ANN), ['note'])
})

test('malformed bodies and absurd values stop nothing', async () => {
  const malformed = [Kind.FILE, Kind.STANZA, Kind.NOTICE].map((kind) => text('', { kind, body: new Uint8Array([0x0a, 0xff]) }))
  const file = create(FileSchema, { id: '..', type: 'image/png', size: 2n ** 63n, width: 2 ** 31, height: 1 })
  const absurd = text('', { kind: Kind.FILE, body: toBinary(FileSchema, file), sentAtMs: 2n ** 63n })
  await receive(1, ...malformed, absurd, text('', { body: new Uint8Array([0xff]) }), text('still here', { about: about(Relation.UNSPECIFIED, BOB, 1n) }))
  assert.deepEqual(await shown(BOB), ['', '\ufffd', 'still here'])
  const { content, atMs } = (await messages(BOB))[0] ?? {}
  assert.ok(content?.is === 'file')
  assert.deepEqual([atMs, content.file.width, content.file.bytes, content.file.isGone], [1_000, undefined, Number.MAX_SAFE_INTEGER, true])
})

test('what another device has read is read here, and needs no second mark', async () => {
  const read = (seq: bigint) => notice({ case: 'read', value: { from: GROUP, upTo: { incarnation: 1n, seq } } })
  const inGroup = (seq: bigint) => text(`${seq}`, { group: GROUP, place: { incarnation: 1n, seq } })
  await receive(1, inGroup(71n), inGroup(72n), inGroup(73n), read(2n))
  assert.equal((await chatRow(GROUP))?.unread, 1)
  await receive(5, read(3n), read(1n))
  const chat = await chatRow(GROUP)
  assert.deepEqual([chat?.unread, chat?.isReadTo], [0, chat?.last])
})

test('news about the account, and members that do not get a message, are shown', async () => {
  await send('hi all', 'id', 1, GROUP)
  await receive(
    1,
    notice({ case: 'deviceAdded', value: { device: 2, name: 'phone' } }),
    notice({ case: 'lockChanged', value: { device: account.device, name: 'browser', isSet: true } }),
    notice({ case: 'undelivered', value: { group: GROUP, id: 'id', members: [BOB] } }),
  )
  const changes = (await messages(ROOST_CHAT)).map(({ content }) => content.is === 'account' && content.change)
  assert.deepEqual(changes, [{ is: 'device-added', device: 'phone' }, { is: 'lock-set', device: 'browser' }])
  assert.equal((await chatRow(ROOST_CHAT))?.unread, 1)
  assert.deepEqual((await messages(GROUP))[0]?.notDeliveredTo, [BOB])
  await assert.rejects(queue({ is: 'text', text: 'hello' }, 'id', ROOST_CHAT))
})

test('a skipped range is a gap, unless it holds own messages or was passed before', async () => {
  const take = (first: bigint, isOwn: boolean) => {
    const skipped = [{ first, last: first + 1n }]
    const frame = create(EntriesSchema, { incarnation: 1n, skipped, own: isOwn ? skipped : [] })
    return store.write((rows) => takeEntries(rows, account, frame, 1_000))
  }
  await take(1n, true)
  await take(1n, false)
  assert.deepEqual(await shown(ROOST_CHAT), [])
  await take(3n, false)
  assert.deepEqual(await shown(ROOST_CHAT), ['gap'])
})

test('strangers are asked for, and friends are not', async () => {
  const contact = { user: '+4915100000003', isListed: true, sees: true }
  await receive(1, notice({ case: 'contactChanged', value: { contact } }))
  await receive(2, text('hello'), text('hi', { from: contact.user }))
  const chats = await store.read((rows) => rows.scan('chats'))
  assert.deepEqual(chats.map(({ isAsking }) => isAsking), [true, undefined])
  await send('who are you?', 'id', 1)
  assert.equal((await store.read((rows) => rows.get('chats', BOB)))?.isAsking, false)
})

test('what is written within a millisecond stays apart', async () => {
  await receive(1, text('hello'))
  const [to] = await messages(BOB)
  assert.ok(to)
  await store.write(async (rows) => {
    await write(rows, account, BOB, { is: 'reaction', emoji: '👍', to }, 'a', 2_000)
    await write(rows, account, BOB, { is: 'text', text: 'hi' }, 'b', 2_000)
    await write(rows, account, GROUP, { is: 'text', text: 'hi all' }, 'c', 2_000)
  })
  const queued = await store.read((rows) => rows.scan('outbox'))
  assert.deepEqual(queued.map(({ id }) => id), ['a', 'b', 'c'])
})

test('a group is one chat, with its members as authors', async () => {
  const place = (seq: bigint) => ({ group: GROUP, place: { incarnation: 1n, seq } })
  const added = notice({ case: 'groupChanged', value: { group: GROUP, name: 'Friends', by: BOB, added: [ANN] } })
  await receive(1, added, text('welcome', place(1n)), text('hello', { ...place(2n), from: '+4915100000003' }))
  assert.deepEqual(await shown(GROUP), ['change', 'welcome', 'hello'])
  const person = await store.read((rows) => rows.get('people', GROUP))
  assert.equal(person?.name, 'Friends')
})

test('pictures are downloaded up to a limit per chat, and not from a blocked person', async () => {
  const body = toBinary(FileSchema, create(FileSchema, { id: 'a', type: 'image/png', size: 16n << 20n }))
  const picture = (id: number, from = BOB) => text(`picture ${id}`, { from, group: GROUP, kind: Kind.FILE, body })
  const downloads = async () => (await store.read((rows) => rows.scan('transfers'))).length
  await send('Hello', 'a', 1, GROUP)
  await receive(1, notice({ case: 'blockChanged', value: { user: 'eve', blocked: true } }), picture(0, 'eve'))
  assert.equal(await downloads(), 0)
  await receive(3, ...[1, 2, 3, 4, 5, 6].map((id) => picture(id)))
  assert.equal(await downloads(), 3)
})

test('a new device learns that presence is hidden from a contact', async () => {
  await receive(1, notice({ case: 'contactChanged', value: { contact: { user: BOB, isAsked: true, groups: [PRESENCE_HIDDEN] } } }))
  assert.equal((await store.read((rows) => rows.get('people', BOB)))?.isSeen, false)
})

test('a group is a message request on a device that has not seen the user join', async () => {
  await receive(1, text('one', { group: GROUP }), text('two', { group: 'group.app.team' }))
  assert.deepEqual([(await chatRow(GROUP))?.isAsking, (await chatRow('group.app.team'))?.isAsking], [true, undefined])
})

test('a declined group is no request after a contact has added the user again', async () => {
  const change = (value: object) => notice({ case: 'groupChanged', value: { group: GROUP, ...value } })
  await store.write(async (rows) => rows.put('people', { id: BOB, name: 'Bob', atMs: 0, isContact: true }))
  await receive(1, change({ by: '+4915100000666', added: [ANN] }), change({ by: ANN, removed: [ANN] }))
  assert.equal((await chatRow(GROUP))?.isAsking, true)
  await receive(3, change({ by: BOB, added: [ANN] }))
  assert.equal((await chatRow(GROUP))?.isAsking, false)
})
