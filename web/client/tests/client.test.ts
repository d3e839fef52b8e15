/** What the table of situations cannot say: a store that fails, several tabs, calls for accounts, and programs that answer. */

import assert from 'node:assert/strict'
import { test as nodeTest, type TestContext } from 'node:test'
import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import { appIdOf, type Options, type Roost, roostId, userOf } from '../src/client.js'
import { textOf } from '../src/core/body.js'
import { keep, KEYS, type Store, type Table } from '../src/core/store.js'
import { ContactListSchema, FindContactsRequestSchema, GetProfilesRequestSchema, ProfilesSchema, TokenLoginRequestSchema, TokenLoginResponseSchema } from '../src/gen/roost/accounts/v1/accounts_pb.js'
import { Code, Relation } from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { soleOwner, type Told } from '../src/owner.js'
import { BOB, entry, place, Server, signedUp, type Socket, until } from './server.js'

/** The errors that the library reports are counted instead of printed. */
function test(name: string, work: (test: TestContext, server: Server, errors: () => number) => Promise<void>): void {
  void nodeTest(name, { timeout: 30_000 }, (test) => {
    const { mock } = test.mock.method(console, 'error', () => {})
    return work(test, new Server(), () => mock.callCount())
  })
}

const push = (socket: Socket, ...seqs: bigint[]) => socket.say({ case: 'entries', value: { incarnation: 1n, entries: seqs.map(entry) } })
const texts = async (roost: Roost) => (await roost.messages(BOB, 100)).map(({ content }) => textOf(content))

/** Lets `answer` give the body for each call of a node. */
function answerCalls(test: TestContext, answer: (url: string, request: Uint8Array, signal: AbortSignal) => Uint8Array | Promise<Uint8Array>): void {
  const framed = (flag: number, bytes: Uint8Array) => {
    const head = Buffer.from([flag, 0, 0, 0, 0])
    head.writeUInt32BE(bytes.length, 1)
    return Buffer.concat([head, bytes])
  }
  test.mock.method(globalThis, 'fetch', async (url: string, { body, signal }: { body: Uint8Array; signal: AbortSignal }) => {
    const frames = [framed(0, await answer(url, body.subarray(5), signal)), framed(0x80, Buffer.from('grpc-status: 0\r\n'))]
    return new Response(Buffer.concat(frames), { headers: { 'content-type': 'application/grpc-web+proto' } })
  })
}

/** The tabs of one browser. The first one owns the session. */
function tabs(): Options['owner'] {
  const listeners: ((told: Told) => void)[] = []
  return (hear) => {
    const owner = soleOwner()
    const isFirst = listeners.push(hear) === 1
    const tell = (told: Told) => listeners.forEach((other) => other !== hear && queueMicrotask(() => other(told)))
    return { ...owner, tell, own: (work) => isFirst && owner.own(work) }
  }
}

const ENDS: Record<string, (socket: Socket) => void> = {
  'refuses the connection': (socket) => socket.onerror?.(),
  'says goodbye and is silent then': (socket) => socket.say({ case: 'goodbye', value: { error: { code: Code.UNAVAILABLE, retryable: true } } }),
  'sends a malformed frame': (socket) => socket.onmessage?.({ data: new Uint8Array([0x1a, 0xff]) }),
  'refuses an acknowledgement': (socket) => socket.say({ case: 'ack', value: { cursor: place(1n), error: { retryable: true } } }),
}

for (const [name, end] of Object.entries(ENDS)) {
  test(`the next node is tried when one ${name}`, async (test, server) => {
    await server.open(test, await signedUp())
    end(await server.welcome())
    assert.equal((await server.sockets.next()).url, 'ws://two/session')
  })
}

test('after a write that fails, no later frame moves the cursor, and the device is full until it stores again', async (test, server, errors) => {
  const store = await signedUp()
  let failures = 0
  const write: Store['write'] = (work) => (failures-- > 0 ? Promise.reject(new DOMException('full', 'QuotaExceededError')) : store.write(work))
  const roost = await server.open(test, { read: (work) => store.read(work), write, erase: () => store.erase(), close: () => store.close() })
  const first = await server.welcome()
  push(first, 1n)
  await first.heard.next()
  failures = 1
  push(first, 2n)
  push(first, 3n)
  const second = await server.welcome()
  assert.deepEqual([second.hello?.attach?.cursor?.seq, first.heard.items, roost.connection.is, errors()], [1n, [], 'full', 1])
  push(second, 2n, 3n)
  await until(roost, () => roost.connection.is === 'online')
  assert.deepEqual(await texts(roost), ['1', '2', '3'])
})

test('a page that wakes up after another one has taken the session stores nothing, and acknowledges nothing', async (test, server) => {
  const store = await signedUp()
  let ended: Promise<void> | undefined
  const owner: Options['owner'] = () => ({ ...soleOwner(), own: (work) => (ended = work(new AbortController().signal)) })
  const roost = await server.open(test, store, { owner })
  const socket = await server.welcome()
  await store.write(async (rows) => keep(rows, 'holder', -1))
  push(socket, 1n)
  socket.say({ case: 'goodbye', value: { error: { code: Code.DISPLACED } } })
  await ended
  assert.deepEqual([await texts(roost), socket.heard.items, roost.connection.is], [[], [], 'online'])
})

test('a service worker attaches with the lowest epoch, and a page that displaces it is no end', async (test, server) => {
  await server.open(test, await signedUp(), { isBackground: true })
  const first = await server.welcome()
  first.say({ case: 'goodbye', value: { error: { code: Code.DISPLACED } } })
  for (const { hello } of [first, await server.welcome()]) assert.equal(hello?.attach?.client?.term, 0n)
})

test('all tabs learn of a sign-up, of the connection, and of a sign-out', async (test, server) => {
  answerCalls(test, () => new Uint8Array())
  const [name, owner] = [crypto.randomUUID(), tabs()]
  const tab = async () => server.open(test, await openIndexedDb(name), { owner })
  const [first, second] = [await tab(), await tab()]
  await second.link('ann', 'code', 'browser')
  assert.equal((await server.welcome()).hello?.user, 'ann')
  const third = await tab()
  await until(third, () => third.connection.is === 'online')
  await assert.rejects(third.link('carol', 'code', 'browser'), /sign out first/)
  await third.signOut()
  for (const roost of [first, second]) await until(roost, () => !roost.account && roost.connection.is === 'offline')
  await assert.rejects(second.send(BOB, 'hello'), /no account/)
  await third.link('carol', 'code', 'browser')
  assert.equal((await server.welcome()).hello?.user, 'carol')
})

test('a chat that is read is marked after its acknowledgement is committed', async (test, server) => {
  const roost = await server.open(test, await signedUp())
  const socket = await server.welcome()
  push(socket, 1n)
  await socket.heard.next()
  await roost.markRead(BOB)
  socket.say({ case: 'receipts', value: {} })
  assert.equal((await socket.heard.next()).case, 'receiptAck')
  socket.say({ case: 'ack', value: { cursor: place(1n) } })
  const mark = await socket.heard.next()
  assert.ok(mark.case === 'read')
  assert.deepEqual([mark.value.from, mark.value.upTo?.seq], [BOB, 1n])
})

test('a program goes on after an exception, and two programs give one answer', async (test, server, errors) => {
  const roost = await server.open(test, await signedUp())
  for (let program = 0; program < 2; program++) {
    roost.answer(({ content }) => (textOf(content) === '1' ? assert.fail() : `re ${textOf(content)}`))
  }
  push(await server.welcome(), 1n, 2n, 3n)
  await until(roost, async () => (await texts(roost)).includes('re 3'))
  assert.deepEqual(await texts(roost), ['1', '2', '3', 're 2', 're 3'])
  assert.ok(errors() > 0)
})

test('names are asked for 100 at once, and missing ones again', async (test, server) => {
  const asked: number[] = []
  answerCalls(test, (_, request) => {
    const { users } = fromBinary(GetProfilesRequestSchema, request)
    const known = users.slice(asked.push(users.length) === 1 ? 10 : 0)
    return toBinary(ProfilesSchema, create(ProfilesSchema, { profiles: Object.fromEntries(known.map((user) => [user, { name: user }])) }))
  })
  const store = await signedUp()
  await store.write(async (rows) => {
    for (let at = 0; at < 120; at++) rows.put('chats', { id: `user${at}`, atMs: 0, unread: 0 })
  })
  const roost = await server.open(test, store)
  await roost.chats()
  await server.welcome()
  await until(roost, async () => (await store.read((rows) => rows.scan('people'))).length === 121)
  assert.deepEqual(asked, [100, 30])
})

test('after a restoration the device learns anew who sees it online', async (test, server) => {
  answerCalls(test, (url) =>
    url.endsWith('/ListContacts')
      ? toBinary(ContactListSchema, create(ContactListSchema, { contacts: [{ user: 'carol', isSeen: true }] }))
      : toBinary(ProfilesSchema, create(ProfilesSchema, { profiles: { [BOB]: {} } })),
  )
  // Since the backup, Ann has allowed it to Bob, and withdrawn it from Carol.
  const store = await signedUp()
  await store.write(async (rows) => {
    rows.put('people', { id: BOB, name: 'Bob', atMs: Date.now(), sees: true, isSeen: true })
    rows.put('people', { id: 'carol', name: 'Carol', atMs: Date.now(), sees: false, isSeen: false })
  })
  const roost = await server.open(test, store)
  const socket = await server.welcome()
  socket.say({ case: 'entries', value: { incarnation: 1n, skipped: [{ first: 1n, last: 2n ** 47n }] } })
  await until(roost, async () => (await roost.chat(BOB)).person?.sees === false)
  const people = await store.read((rows) => rows.scan('people'))
  assert.deepEqual(people.map(({ id, isSeen, isStale }) => [id, isSeen, isStale]), [[BOB, undefined, undefined], ['carol', true, undefined]])
})

test('a call goes to the next node when one is frozen, and the next call begins there', async (test, server) => {
  const roost = await server.open(test, await openIndexedDb(crypto.randomUUID()))
  const asked: string[] = []
  test.mock.timers.enable({ apis: ['setTimeout'] })
  answerCalls(test, (url, _, signal) => {
    if (asked.push(url) === 1) test.mock.timers.tick(15_000)
    signal.throwIfAborted()
    return new Uint8Array()
  })
  for (let call = 0; call < 2; call++) await roost.requestPin('0151 00000001', 'DE')
  assert.deepEqual(asked, ['one', 'two', 'two'].map((node) => `http://${node}/roost.accounts.v1.Accounts/RequestPin`))
})

test('a node may have a base path and a trailing slash', async (test, server) => {
  const asked: string[] = []
  answerCalls(test, (url) => (asked.push(url), new Uint8Array()))
  const roost = await server.open(test, await signedUp(), { nodes: ['https://site/chat/'] })
  const socket = await server.welcome()
  assert.equal(socket.url, 'wss://site/chat/session')
  await roost.accounts.listDevices({})
  assert.ok(asked.includes('https://site/chat/roost.accounts.v1.Accounts/ListDevices'))
})

const tokenOf = (sub: unknown) => `e30.${Buffer.from(JSON.stringify({ sub })).toString('base64url')}.`

test('the ids of an app are encoded as by the server', async () => {
  const uuid = '3f2b8c1e-9d4a-4e57-b6c0-7a1d5e9f0c23'
  const written = ['user:42', 'user:Ann@example.com', 'user:josé_', 'user:+4915100000001', `group:${uuid}`, '+4915100000001', 'billing']
  const wanted = ['user.42', 'user._ann_40example.com', 'user.jos__c3__a9_5f', 'user._2b4915100000001', `group.app.${uuid}`, '+4915100000001', 'billing']
  assert.deepEqual(written.map(roostId), wanted)
  for (const id of ['Q'.repeat(29), 'q'.repeat(59)]) roostId(`user:${id}`)
  assert.equal(roostId(`user:${'Q'.repeat(30)}`), 'user._90a3c89d16d0fc995af32a183c4dd79a575d88714')
  for (const id of ['Ann@example.com', 'josé_', 'F_a']) assert.equal(appIdOf(roostId(`user:${id}`)), id)
  for (const id of ['', 'q'.repeat(256)]) assert.throws(() => roostId(`user:${id}`))
  assert.deepEqual([42, 'josé_', '???>>>'].map(tokenOf).map(userOf), ['user.42', 'user.jos__c3__a9_5f', 'user._3f_3f_3f_3e_3e_3e'])
  for (const token of ['', 'a.b.c', tokenOf(undefined), tokenOf(2 ** 53)]) assert.throws(() => userOf(token))
})

/** Answers logins as the server does: each key is a device. The answers to the first `lost` calls are lost. */
function answerLogins(test: TestContext, lost = 0): { key: string; name: string }[] {
  const asked: { key: string; name: string }[] = []
  answerCalls(test, (url, request) => {
    if (!url.endsWith('/TokenLogin')) return new Uint8Array()
    const { token, key, deviceName } = fromBinary(TokenLoginRequestSchema, request)
    if (asked.push({ key: key.join(), name: deviceName }) <= lost) throw new Error('the answer is lost')
    const device = new Set(asked.map(({ key }) => key)).size
    return toBinary(TokenLoginResponseSchema, create(TokenLoginResponseSchema, { user: userOf(token), device }))
  })
  return asked
}

test('a store gets one device from tokens, and never that of another user', async (test, server) => {
  const asked = answerLogins(test, 2)
  const store = await openIndexedDb(crypto.randomUUID())
  await assert.rejects((await server.open(test, store, { owner: () => ({ own() {}, tell() {}, close() {} }) })).logIn(tokenOf('ann'), 'page'))
  const roost = await server.open(test, store)
  for (let call = 0; call < 2; call++) assert.equal((await roost.logIn(tokenOf('ann'), 'page')).device, 1)
  await assert.rejects(roost.logIn(tokenOf('eve'), 'page'), /another user/)
  assert.deepEqual(asked, Array(3).fill(asked[0]))
})

test('a removed device logs in as a new one, keeps its chats, and sends nothing twice', async (test, server) => {
  const asked = answerLogins(test)
  const roost = await server.open(test, await openIndexedDb(crypto.randomUUID()))
  await roost.logIn(tokenOf('ann'), 'page')
  const first = await server.welcome()
  await roost.send(BOB, 'unanswered')
  await first.heard.next()
  push(first, 1n)
  await first.heard.next()
  first.say({ case: 'goodbye', value: { error: { code: Code.UNAUTHENTICATED } } })
  await until(roost, () => roost.isRemoved)
  await assert.rejects(roost.send(BOB, 'unsent'), { name: 'SignedOut' })
  assert.equal((await roost.logIn(tokenOf('ann'), 'page')).device, 2)
  assert.notEqual(asked[0]?.name, asked[1]?.name)
  const second = await server.welcome()
  assert.equal(second.hello?.attach?.cursor, undefined)
  push(second, 1n, 2n)
  assert.equal((await second.heard.next()).case, 'ack')
  assert.deepEqual((await roost.messages(BOB, 9)).map(({ sent }) => sent?.is), ['unknown', undefined, undefined])
})

test('a replaced device links again only as the same user', async (test, server) => {
  answerCalls(test, () => new Uint8Array())
  const roost = await server.open(test, await signedUp())
  const socket = await server.welcome()
  push(socket, 1n)
  await socket.heard.next()
  socket.say({ case: 'goodbye', value: { error: { code: Code.REGISTERED_ELSEWHERE } } })
  await until(roost, () => roost.isRemoved)
  await assert.rejects(roost.link('carol', 'code', 'browser'), /another user/)
  await roost.link('ann', 'code', 'browser')
  await server.welcome()
  assert.deepEqual([await texts(roost), roost.isRemoved], [['1'], false])
})

test('signing out works without a node', async (test, server) => {
  test.mock.method(globalThis, 'fetch', () => Promise.reject(new TypeError('offline')))
  const roost = await server.open(test, await signedUp())
  assert.deepEqual([await roost.signOut(), roost.account], [false, undefined])
})

test('a failure of the store that is not a lack of space is reported as such', async (test, server) => {
  const store = await signedUp()
  const write = () => Promise.reject(new DOMException('broken', 'UnknownError'))
  const roost = await server.open(test, { read: (work) => store.read(work), write, erase: () => store.erase(), close: () => store.close() })
  await until(roost, () => roost.connection.is === 'storeFailed')
})

test('a deleted text is in no table of the store, and in no quote', async (test, server) => {
  const store = await signedUp()
  const roost = await server.open(test, store)
  const socket = await server.welcome()
  const say = async (seq: bigint, text: string, relation?: Relation) => {
    const about = relation ? { relation, author: BOB, place: place(1n) } : undefined
    const envelope = { ...entry(seq).envelope, body: Buffer.from(text), about }
    socket.say({ case: 'entries', value: { incarnation: 1n, entries: [{ seq, envelope }] } })
    await socket.heard.next()
    return (await roost.messages(BOB, 1))[0]?.reply
  }
  await say(1n, 'secret')
  assert.equal((await say(2n, 'reply', Relation.REPLY))?.text, 'secret')
  assert.equal((await say(3n, '', Relation.DELETION))?.isDeleted, true)
  for (const table of Object.keys(KEYS) as Table[]) assert.doesNotMatch(JSON.stringify(await store.read((rows) => rows.scan(table))), /secret/)
})

test('search ignores accents and the order of words', async (test, server) => {
  const roost = await server.open(test, await signedUp())
  await roost.send(BOB, 'Müller café')
  assert.equal((await roost.search('cafe muller', 9)).length, 1)
})

test('a quote names the real author of its message', async (test, server) => {
  const roost = await server.open(test, await signedUp())
  const socket = await server.welcome()
  const about = { relation: Relation.REPLY, author: 'shop', place: place(1n) }
  const reply = { seq: 2n, envelope: { ...entry(2n).envelope, about } }
  socket.say({ case: 'entries', value: { incarnation: 1n, entries: [entry(1n), reply] } })
  await socket.heard.next()
  assert.equal((await roost.messages(BOB, 1))[0]?.reply?.author, BOB)
})

test('a sender can neither backdate a chat nor react with a text', async (test, server) => {
  const roost = await server.open(test, await signedUp())
  const socket = await server.welcome()
  const say = async (seq: bigint, fields: object) => {
    socket.say({ case: 'entries', value: { incarnation: 1n, entries: [{ seq, envelope: { ...entry(seq).envelope, ...fields } }] } })
    await socket.heard.next()
  }
  const about = { relation: Relation.REACTION, author: BOB, place: place(1n) }
  await say(1n, { sentAtMs: 2_000n })
  await say(2n, { sentAtMs: 1_000n })
  await say(3n, { about, body: Buffer.from('👍🏽') })
  await say(4n, { about, body: Buffer.from('Pay me') })
  await say(5n, { about, body: Buffer.from('🇵\u200d🇦\u200d🇾') })
  assert.equal((await roost.chat(BOB)).atMs, 2_000)
  assert.deepEqual((await roost.messages(BOB, 2))[0]?.reactions, { [BOB]: '👍🏽' })
})

test('the groups of one sender leave a program room for other senders', async (test, server) => {
  const roost = await server.open(test, await signedUp())
  let release = (): void => {}
  const released = new Promise<void>((resolve) => (release = resolve))
  const handled: string[] = []
  roost.answer(({ author }) => (handled.push(author), author === BOB ? release() : released))
  const socket = await server.welcome()
  for (let number = 1; number <= 71; number++) {
    const { seq, envelope } = entry(BigInt(number))
    const fields = number <= 70 ? { from: 'carol', group: `group.${number}` } : {}
    socket.say({ case: 'entries', value: { incarnation: 1n, entries: [{ seq, envelope: { ...envelope, ...fields } }] } })
  }
  for (let waits = 0; waits < 1_000 && handled.length < 71; waits++) await new Promise((resolve) => setTimeout(resolve, 10))
  assert.deepEqual([handled.indexOf(BOB), handled.length], [4, 71])
})

test('a program that hangs in one chat answers the others, but not the answer of a program', async (test, server) => {
  const roost = await server.open(test, await signedUp())
  roost.answer(({ chat, content }) => (chat === 'carol' ? new Promise(() => {}) : `re ${textOf(content)}`))
  const entries = [{ from: 'carol' }, { id: 'reply.1' }, {}].map((fields, at) => {
    const { seq, envelope } = entry(BigInt(at + 1))
    return { seq, envelope: { ...envelope, ...fields } }
  })
  const socket = await server.welcome()
  socket.say({ case: 'entries', value: { incarnation: 1n, entries } })
  await until(roost, async () => (await texts(roost)).includes('re 3'))
  assert.deepEqual(await texts(roost), ['2', '3', 're 3'])
  assert.match((await roost.messages(BOB, 1))[0]?.id ?? '', /^reply\./)
})

test('a blocked person gets no signals', async (test, server) => {
  answerCalls(test, () => new Uint8Array())
  const roost = await server.open(test, await signedUp())
  const socket = await server.welcome()
  await roost.setBlocked(BOB, true)
  for (const user of [BOB, 'carol']) {
    roost.askPresence(user)
    roost.typing(user, true)
  }
  const signal = await socket.heard.next()
  assert.equal(signal.case === 'signal' && signal.value.to, 'carol')
})

test('a large address book is looked up in parts', async (test, server) => {
  const asked: number[] = []
  answerCalls(test, (_, request) => (asked.push(fromBinary(FindContactsRequestSchema, request).phones.length), new Uint8Array()))
  const roost = await server.open(test, await signedUp())
  await roost.findContacts(Array(1_500).fill('+4915100000001'))
  assert.deepEqual(asked, [1_000, 500])
})
