import assert from 'node:assert/strict'
import { beforeEach, test } from 'node:test'
import { create, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import { SYSTEM_CHAT } from '../src/core/ids.js'
import { applyEntries } from '../src/core/inbox.js'
import {
  applySendResponse,
  enqueueMessage,
  enqueueResend,
  type LoadedDraft,
} from '../src/core/outbox.js'
import { applyReceipts } from '../src/core/receipts.js'
import {
  type Credentials,
  getMetadata,
  type MessageRow,
  PRESENCE_HIDDEN,
  type Store,
  setMetadata,
} from '../src/core/store.js'
import {
  CursorSchema,
  EntriesSchema,
  type Envelope,
  EnvelopeSchema,
  FileSchema,
  Kind,
  NoticeSchema,
  type ReceiptSchema,
  ReceiptsSchema,
  Relation,
  SendResponseSchema,
  Status,
} from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { withoutClient } from './mock_server.js'
import 'fake-indexeddb/auto'

const [ANN, BOB, GROUP] = ['+4915100000001', '+4915100000002', 'group.friends']
const account: Credentials = {
  user: ANN,
  device: 1,
  key: new Uint8Array(32),
  deviceName: 'browser',
}
let store: Store
let nextId = 0

beforeEach(async () => {
  store = withoutClient(await openIndexedDb(`inbox-${nextId++}`))
  await store.write(async (tx) => setMetadata(tx, 'account', account))
})

type Fields = Parameters<typeof create<typeof EnvelopeSchema>>[1]

const text = (text: string, fields: Fields = {}): Envelope =>
  create(EnvelopeSchema, {
    id: text,
    from: BOB,
    kind: Kind.TEXT,
    body: new TextEncoder().encode(text),
    sentAtMs: 5n,
    ...fields,
  })

/** Applies entries from the seq `first` on. A message's ref defaults to its seq plus 100. */
async function receive(first: number, ...envelopes: Envelope[]): Promise<void> {
  const entries = envelopes.map((envelope, index) => {
    const seq = BigInt(first + index)
    if (envelope.kind !== Kind.NOTICE)
      envelope.messageRef ??= create(CursorSchema, { incarnation: 1n, seq: seq + 100n })
    return { seq, envelope }
  })
  await store.write((tx) =>
    applyEntries(tx, account, create(EntriesSchema, { incarnation: 1n, entries }), 1_000),
  )
}

const notice = (notice: MessageInitShape<typeof NoticeSchema>['notice']): Envelope =>
  create(EnvelopeSchema, {
    kind: Kind.NOTICE,
    body: toBinary(NoticeSchema, create(NoticeSchema, { notice })),
  })

const relatesTo = (relation: Relation, author: string, seq: bigint) => ({
  relation,
  author,
  messageRef: { incarnation: 1n, seq },
})

const enqueue = (draft: LoadedDraft, id: string, to = BOB) =>
  store.write((tx) => enqueueMessage(tx, account, to, draft, id, 1_000))

/** Accepts an outbox message at `seq`, or rejects it if `seq` is omitted. */
async function respond(id: string, seq?: number): Promise<void> {
  const fields = seq
    ? { status: Status.ACCEPTED, messageRef: { incarnation: 1n, seq: BigInt(seq) } }
    : { status: Status.REJECTED }
  await store.write(async (tx) => {
    const row = (await tx.scan('outbox')).find((row) => row.id === id)
    assert.ok(row)
    await applySendResponse(tx, row, create(SendResponseSchema, fields), 1_000)
  })
}

async function send(text: string, id: string, seq: number, to = BOB): Promise<void> {
  await enqueue({ type: 'text', text }, id, to)
  await respond(id, seq)
}

const receipt = (fields: MessageInitShape<typeof ReceiptSchema>) =>
  store.write((tx) =>
    applyReceipts(
      tx,
      create(ReceiptsSchema, { receipts: [{ peer: BOB, incarnation: 1n, ...fields }] } as object),
    ),
  )

const chatRow = (id: string) => store.read((tx) => tx.get('chats', id))

const messages = (chat: string): Promise<MessageRow[]> =>
  store.read((tx) => tx.scan('messages', { first: [chat], last: [chat, Infinity] }))

const transcript = async (chat: string): Promise<string[]> =>
  (await messages(chat)).map(({ content }) => ('text' in content ? content.text : content.type))

const statuses = async (chat: string) => (await messages(chat)).map(({ status }) => status?.type)

test('redelivered entries are stored and counted as unread only once', async () => {
  await receive(1, text('one'), text('two'))
  await receive(2, text('two'), text('three'))
  assert.deepEqual(await transcript(BOB), ['one', 'two', 'three'])
  const [chat, cursor] = await store.read(
    async (tx) => [await tx.get('chats', BOB), await getMetadata(tx, 'cursor')] as const,
  )
  assert.equal(chat?.derived?.unread, 3)
  assert.deepEqual(cursor, { incarnation: 1, seq: 3 })
})

test("a message from the user's other device is shown as sent and reads nothing", async () => {
  await receive(
    1,
    text('hello'),
    text('hi Bob', { from: ANN, to: BOB, messageRef: { incarnation: 4n, seq: 7n } }),
  )
  assert.deepEqual(await statuses(BOB), [undefined, 'accepted'])
  assert.equal((await store.read((tx) => tx.get('chats', BOB)))?.derived?.unread, 1)
})

test('old receipts, data loss and recreated accounts never make a status regress', async () => {
  for (const seq of [1, 2, 3]) await send(`text ${seq}`, `id ${seq}`, seq)
  await receipt({ status: Status.DELIVERED, upToSeq: 2n })
  await receipt({ status: Status.READ, upToSeq: 2n ** 33n, lost: [{ first: 2n, last: 2n ** 32n }] })
  await receipt({ status: Status.DELIVERED, upToSeq: 1n })
  await receipt({ status: Status.READ, upToSeq: 3n, incarnation: 2n })
  assert.deepEqual(await statuses(BOB), ['read', 'delivered', 'expired'])
})

test("receipts of any range size apply to another device's messages that arrive later", async () => {
  await receipt({ status: Status.EXPIRED, ranges: [{ first: 1n, last: 50_000n }] })
  await receipt({ status: Status.DELIVERED, upToSeq: 50_001n })
  const copy = (seq: bigint) =>
    text(`${seq}`, { from: ANN, to: BOB, messageRef: { incarnation: 1n, seq } })
  await receive(1, copy(50_000n), copy(50_001n), copy(50_002n))
  assert.deepEqual(await statuses(BOB), ['expired', 'delivered', 'accepted'])
})

test('missed receipts trigger status queries, and rejected queries keep the status', async () => {
  const seqs = Array.from({ length: 1_100 }, (_, index) => index + 1)
  await store.write(async (tx) => {
    tx.put('chats', { id: BOB, timestampMs: 0 })
    for (const seq of seqs) {
      const message = {
        chat: BOB,
        localId: seq,
        id: `${seq}`,
        author: ANN,
        isOwn: true,
        timestampMs: 0,
        sentAtMs: 1,
      }
      tx.put('messages', {
        ...message,
        content: { type: 'deleted' },
        status: { type: 'accepted' },
        messageRef: { incarnation: 1, seq },
        order: { incarnation: 0, seq },
      })
    }
    tx.put('messageRefs', { chat: BOB, side: 1, incarnation: 1, seq: 1, localId: 1 })
    await applyReceipts(tx, create(ReceiptsSchema, { missedUpTo: 9n }))
  })
  assert.deepEqual(
    (await store.read((tx) => tx.scan('outbox'))).map(({ statusOf }) => statusOf?.seq),
    seqs,
  )
  await respond('1')
  await receipt({ status: Status.DELIVERED, upToSeq: 1n })
  assert.equal((await statuses(BOB))[0], 'accepted')
})

test('edits, reactions and deletions apply to the message they refer to', async () => {
  await receive(1, text('good mornin'), text('bad idea'))
  await send('my own', 'id', 1)
  await receive(
    3,
    text('good morning', { relatesTo: relatesTo(Relation.EDIT, BOB, 101n) }),
    text('', { relatesTo: relatesTo(Relation.DELETION, BOB, 102n) }),
    text('👍', { relatesTo: relatesTo(Relation.REACTION, ANN, 1n) }),
  )
  assert.deepEqual(await transcript(BOB), ['good morning', 'deleted', 'my own'])
  assert.deepEqual((await messages(BOB))[2]?.reactions, { [BOB]: '👍' })
})

test('only the author can edit or delete a message', async () => {
  await send('my own', 'id', 1)
  await receive(
    1,
    text('forged', { relatesTo: relatesTo(Relation.EDIT, ANN, 1n) }),
    text('', { relatesTo: relatesTo(Relation.DELETION, ANN, 1n) }),
  )
  assert.deepEqual(await transcript(BOB), ['my own'])
})

test('a reaction that arrives before the send response is not lost', async () => {
  await enqueue({ type: 'text', text: 'hello' }, 'id')
  await receive(1, text('👍', { relatesTo: relatesTo(Relation.REACTION, ANN, 7n) }))
  await respond('id', 7)
  assert.deepEqual((await messages(BOB))[0]?.reactions, { [BOB]: '👍' })
})

test('a rejected edit, reaction or deletion is rolled back', async () => {
  await send('original', 'id', 1)
  const [target] = await messages(BOB)
  assert.ok(target)
  const drafts: LoadedDraft[] = [
    { type: 'edit', text: 'after', target },
    { type: 'deletion', target },
    { type: 'reaction', emoji: '👍', target },
  ]
  const snapshot = async () => [await transcript(BOB), (await messages(BOB))[0]?.reactions ?? {}]
  for (const draft of drafts) {
    await enqueue(draft, draft.type)
    assert.notDeepEqual(await snapshot(), [['original'], {}])
    await respond(draft.type)
    assert.deepEqual(await snapshot(), [['original'], {}])
  }
})

test('a rejected message is resent once, even after a double click', async () => {
  await enqueue({ type: 'text', text: 'hello' }, 'id')
  await respond('id')
  const localId = (await messages(BOB))[0]?.localId ?? 0
  for (const id of ['first', 'second'])
    await store.write((tx) => enqueueResend(tx, account, BOB, localId, id, 1_000))
  assert.deepEqual(
    (await messages(BOB)).map(({ id }) => id),
    ['first'],
  )
})

test('a message to oneself is shown once', async () => {
  await send('note', 'note', 1, ANN)
  await receive(1, text('note', { from: ANN, device: account.device }))
  assert.deepEqual(await transcript(ANN), ['note'])
})

test('malformed bodies and out-of-range values do not block the queue', async () => {
  const malformed = [Kind.FILE, Kind.STANZA, Kind.NOTICE].map((kind) =>
    text('', { id: `${kind}`, kind, body: new Uint8Array([0x0a, 0xff]) }),
  )
  const file = create(FileSchema, {
    id: '..',
    type: 'image/png',
    size: 2n ** 53n - 1n,
    width: 2 ** 31,
    height: 1,
  })
  const outOfRange = text('', {
    kind: Kind.FILE,
    body: toBinary(FileSchema, file),
    sentAtMs: 2n ** 63n,
  })
  await receive(
    1,
    ...malformed,
    outOfRange,
    text('invalid', { body: new Uint8Array([0xff]) }),
    text('still here'),
  )
  const unsupported = ['unsupported', 'unsupported']
  assert.deepEqual(await transcript(BOB), [...unsupported, '', '\ufffd', 'still here'])
  const { content, timestampMs } = (await messages(BOB))[2] ?? {}
  assert.ok(content?.type === 'file')
  assert.deepEqual(
    [timestampMs, content.file.width, content.file.sizeBytes, content.file.isExpired],
    [1_000, undefined, Number.MAX_SAFE_INTEGER, true],
  )
})

test('a read mark from another device applies here and is not sent again', async () => {
  const read = (seq: bigint) =>
    notice({ case: 'read', value: { from: GROUP, upTo: { incarnation: 1n, seq } } })
  const inGroup = (seq: bigint) =>
    text(`${seq}`, { group: GROUP, messageRef: { incarnation: 1n, seq } })
  await receive(1, inGroup(71n), inGroup(72n), inGroup(73n), read(2n))
  assert.equal((await chatRow(GROUP))?.derived?.unread, 1)
  await receive(5, read(3n), read(1n))
  const chat = await chatRow(GROUP)
  assert.deepEqual([chat?.derived?.unread, chat?.needsReadMark ?? false], [0, false])
})

test('account changes and failed deliveries to group members are shown', async () => {
  await send('hi all', 'id', 1, GROUP)
  await receive(
    1,
    notice({ case: 'deviceAdded', value: { device: 2, name: 'phone' } }),
    notice({
      case: 'lockChanged',
      value: { device: account.device, name: 'browser', isSet: true },
    }),
    notice({ case: 'undelivered', value: { group: GROUP, id: 'id', members: [BOB] } }),
  )
  const changes = (await messages(SYSTEM_CHAT)).map(({ content }) => content)
  assert.deepEqual(changes, [
    { type: 'accountChanged', change: 'deviceAdded', device: 'phone' },
    { type: 'accountChanged', change: 'lockSet', device: 'browser' },
  ])
  assert.equal((await chatRow(SYSTEM_CHAT))?.derived?.unread, 1)
  assert.deepEqual((await messages(GROUP))[0]?.notDeliveredTo, [BOB])
  await assert.rejects(enqueue({ type: 'text', text: 'hello' }, 'id', SYSTEM_CHAT))
})

test("a skipped range is a gap unless it is this device's own or behind the cursor", async () => {
  const apply = (first: bigint, isOwn: boolean) => {
    const skipped = [{ first, last: first + 1n }]
    const frame = create(EntriesSchema, { incarnation: 1n, skipped, own: isOwn ? skipped : [] })
    return store.write((tx) => applyEntries(tx, account, frame, 1_000))
  }
  await apply(1n, true)
  await apply(1n, false)
  assert.deepEqual(await transcript(SYSTEM_CHAT), [])
  await apply(3n, false)
  assert.deepEqual(await transcript(SYSTEM_CHAT), ['gap'])
})

test('messages that expired after a short time to live leave no gap notice', async () => {
  const skipped = [{ first: 1n, last: 2n }]
  const frame = create(EntriesSchema, { incarnation: 1n, skipped, areGapsShortLived: true })
  const { cursor } = await store.write((tx) => applyEntries(tx, account, frame, 1_000))
  assert.deepEqual([cursor.seq, await transcript(SYSTEM_CHAT)], [2, []])
})

test('a new invitation brings a declined group back from the archive', async () => {
  const state = { archived: { isSet: true, changedMs: 1 } }
  const declined = { id: GROUP, timestampMs: 0, hasLeft: true, state }
  await store.write(async (tx) => tx.put('chats', declined))
  await receive(1, notice({ case: 'groupChanged', value: { group: GROUP, by: BOB, added: [ANN] } }))
  const chat = await chatRow(GROUP)
  assert.deepEqual([chat?.state?.archived?.isSet, chat?.isMessageRequest], [false, true])
})

test("a stranger's message creates a message request, but a contact's does not", async () => {
  const contact = { user: '+4915100000003', isListed: true, isSubscribed: true }
  await receive(1, notice({ case: 'contactChanged', value: { contact } }))
  await receive(2, text('hello'), text('hi', { from: contact.user }))
  const chats = await store.read((tx) => tx.scan('chats'))
  assert.deepEqual(
    chats.map(({ isMessageRequest }) => isMessageRequest),
    [true, undefined],
  )
  await send('who are you?', 'id', 1)
  assert.equal((await store.read((tx) => tx.get('chats', BOB)))?.isMessageRequest, false)
})

test('messages written in the same millisecond get distinct keys', async () => {
  await receive(1, text('hello'))
  const [target] = await messages(BOB)
  assert.ok(target)
  await store.write(async (tx) => {
    await enqueueMessage(tx, account, BOB, { type: 'reaction', emoji: '👍', target }, 'a', 2_000)
    await enqueueMessage(tx, account, BOB, { type: 'text', text: 'hi' }, 'b', 2_000)
    await enqueueMessage(tx, account, GROUP, { type: 'text', text: 'hi all' }, 'c', 2_000)
  })
  const rows = await store.read((tx) => tx.scan('outbox'))
  assert.deepEqual(
    rows.map(({ id }) => id),
    ['a', 'b', 'c'],
  )
})

test('a group is one chat, with its members as authors', async () => {
  const inGroup = (seq: bigint) => ({ group: GROUP, messageRef: { incarnation: 1n, seq } })
  const addedNotice = notice({
    case: 'groupChanged',
    value: { group: GROUP, name: 'Friends', by: BOB, added: [ANN] },
  })
  await receive(
    1,
    addedNotice,
    text('welcome', inGroup(1n)),
    text('hello', { ...inGroup(2n), from: '+4915100000003' }),
  )
  assert.deepEqual(await transcript(GROUP), ['groupChanged', 'welcome', 'hello'])
  const profile = await store.read((tx) => tx.get('profiles', GROUP))
  assert.equal(profile?.name, 'Friends')
})

test('images are downloaded up to a per-chat limit, and never from a blocked user', async () => {
  const body = toBinary(
    FileSchema,
    create(FileSchema, { id: 'a', type: 'image/png', size: 16n << 20n }),
  )
  const image = (id: number, from = BOB) =>
    text(`image ${id}`, { from, group: GROUP, kind: Kind.FILE, body })
  const downloads = async () => (await store.read((tx) => tx.scan('transfers'))).length
  await send('Hello', 'a', 1, GROUP)
  await receive(
    1,
    notice({ case: 'blockChanged', value: { user: 'eve', blocked: true } }),
    image(0, 'eve'),
  )
  assert.equal(await downloads(), 0)
  await receive(3, ...[1, 2, 3, 4, 5, 6].map((id) => image(id)))
  assert.equal(await downloads(), 3)
})

test('a new device learns that presence is hidden from a contact', async () => {
  await receive(
    1,
    notice({
      case: 'contactChanged',
      value: { contact: { user: BOB, isPendingIn: true, groups: [PRESENCE_HIDDEN] } },
    }),
  )
  assert.equal((await store.read((tx) => tx.get('profiles', BOB)))?.isSubscriber, false)
})

test('a group is a message request on a device that has not seen the user join', async () => {
  await receive(1, text('one', { group: GROUP }), text('two', { group: 'group.app.team' }))
  assert.deepEqual(
    [(await chatRow(GROUP))?.isMessageRequest, (await chatRow('group.app.team'))?.isMessageRequest],
    [true, undefined],
  )
})

test('a declined group is no longer a request once a contact adds the user again', async () => {
  const change = (value: object) =>
    notice({ case: 'groupChanged', value: { group: GROUP, ...value } })
  await store.write(async (tx) =>
    tx.put('profiles', { id: BOB, name: 'Bob', fetchedAtMs: 0, isContact: true }),
  )
  await receive(
    1,
    change({ by: '+4915100000666', added: [ANN] }),
    change({ by: ANN, removed: [ANN] }),
  )
  assert.equal((await chatRow(GROUP))?.isMessageRequest, true)
  await receive(3, change({ by: BOB, added: [ANN] }))
  assert.equal((await chatRow(GROUP))?.isMessageRequest, false)
})
