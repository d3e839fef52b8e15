/**
 * Cases that the conformance suite cannot express: store failures, multiple tabs, account calls and
 * bots.
 */

import assert from 'node:assert/strict'
import type { TestContext } from 'node:test'
import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import { startBot } from '../src/bot.js'
import {
  type Roost,
  type RoostOptions,
  toAppId,
  toRoostId,
  userIdFromToken,
} from '../src/client.js'
import { getText } from '../src/core/body.js'
import { NotSignedInError } from '../src/core/errors.js'
import { PRIMARY_KEYS, type Store, setMetadata, type Table } from '../src/core/store.js'
import {
  ContactListSchema,
  FindContactsRequestSchema,
  TokenLoginRequestSchema,
  TokenLoginResponseSchema,
} from '../src/gen/roost/accounts/v1/accounts_pb.js'
import { Code, Relation } from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { singleProcessElection, type TabMessage } from '../src/tab_leader.js'
import {
  BOB,
  cursor,
  entry,
  type MockSocket,
  messageRef,
  mockRpc,
  signedUpStore,
  test,
  until,
} from './mock_server.js'

const push = (socket: MockSocket, ...seqs: bigint[]) =>
  socket.emit({ case: 'entries', value: { incarnation: 1n, entries: seqs.map(entry) } })
const texts = async (roost: Roost) =>
  (await roost.getMessages(BOB, 100)).map(({ content }) => getText(content))

/** Simulates the tabs of one browser. The first tab is the leader. */
function mockTabs(): RoostOptions['leaderElection'] {
  const listeners: ((message: TabMessage) => void)[] = []
  return (onMessage) => {
    const leaderElection = singleProcessElection()
    const isFirst = listeners.push(onMessage) === 1
    const broadcast = (message: TabMessage) => {
      for (const other of listeners) if (other !== onMessage) queueMicrotask(() => other(message))
    }
    return {
      ...leaderElection,
      broadcast,
      whileLeader: (fn) => isFirst && leaderElection.whileLeader(fn),
    }
  }
}

const FAILURES: Record<string, (socket: MockSocket) => void> = {
  'drops the connection': (socket) => socket.onerror?.(),
  'sends a goodbye and then hangs': (socket) =>
    socket.emit({ case: 'goodbye', value: { error: { code: Code.UNAVAILABLE, retryable: true } } }),
  'sends a malformed frame': (socket) => socket.onmessage?.({ data: new Uint8Array([0x1a, 0xff]) }),
  'rejects an acknowledgement': (socket) =>
    socket.emit({ case: 'ack', value: { cursor: cursor(1n), error: { retryable: true } } }),
}

for (const [name, fail] of Object.entries(FAILURES)) {
  test(`the next node is tried when one ${name}`, async (test, server) => {
    await server.open(test, await signedUpStore())
    fail(await server.welcome())
    assert.equal((await server.sockets.next()).url, 'ws://two/session')
  })
}

test('a failed write stops the cursor and is reported until a write succeeds', async (test, server, errors) => {
  const store = await signedUpStore()
  let failures = 0
  const write: Store['write'] = (fn) =>
    failures-- > 0
      ? Promise.reject(new DOMException('full', 'QuotaExceededError'))
      : store.write(fn)
  const roost = await server.open(test, {
    read: (fn) => store.read(fn),
    write,
    clear: (metadata) => store.clear(metadata),
    close: () => store.close(),
  })
  const first = await server.welcome()
  push(first, 1n)
  await first.received.next()
  failures = 1
  push(first, 2n)
  push(first, 3n)
  const second = await server.welcome()
  assert.deepEqual(
    [second.hello?.attach?.cursor?.seq, first.received.items, roost.connection.type, errors()],
    [1n, [], 'storeFailed', 1],
  )
  push(second, 2n, 3n)
  await until(roost, () => roost.connection.type === 'online')
  assert.deepEqual(await texts(roost), ['1', '2', '3'])
})

test('a tab that has lost leadership does not store or acknowledge entries', async (test, server) => {
  const store = await signedUpStore()
  let leaderTask: Promise<void> | undefined
  const leaderElection: RoostOptions['leaderElection'] = () => ({
    ...singleProcessElection(),
    whileLeader: (fn) => (leaderTask = fn(new AbortController().signal)),
  })
  const roost = await server.open(test, store, { leaderElection })
  const socket = await server.welcome()
  await store.write(async (tx) => setMetadata(tx, 'leaderToken', -1))
  push(socket, 1n)
  socket.emit({ case: 'goodbye', value: { error: { code: Code.DISPLACED } } })
  await leaderTask
  assert.deepEqual(
    [await texts(roost), socket.received.items, roost.connection.type],
    [[], [], 'online'],
  )
})

test('a service worker uses the lowest epoch and reconnects when displaced', async (test, server) => {
  await server.open(test, await signedUpStore(), { isBackground: true })
  const first = await server.welcome()
  first.emit({ case: 'goodbye', value: { error: { code: Code.DISPLACED } } })
  for (const { hello } of [first, await server.welcome()])
    assert.equal(hello?.attach?.client?.term, 0n)
})

test('sign-in, connection state and sign-out propagate to all tabs', async (test, server) => {
  mockRpc(test, () => new Uint8Array())
  const [name, leaderElection] = [crypto.randomUUID(), mockTabs()]
  const openTab = async () => server.open(test, await openIndexedDb(name), { leaderElection })
  const [first, second] = [await openTab(), await openTab()]
  await second.linkDevice('ann', 'code', 'browser')
  assert.equal((await server.welcome()).hello?.user, 'ann')
  const third = await openTab()
  await until(third, () => third.connection.type === 'online')
  await assert.rejects(third.linkDevice('carol', 'code', 'browser'), /sign out first/)
  await third.signOut()
  for (const roost of [first, second])
    await until(roost, () => !roost.account && roost.connection.type === 'signedOut')
  await assert.rejects(second.send(BOB, 'hello'), NotSignedInError)
  await third.linkDevice('carol', 'code', 'browser')
  assert.equal((await server.welcome()).hello?.user, 'carol')
})

test('a read mark follows its acknowledgment at once, and is repeated if that fails', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  const socket = await server.welcome()
  push(socket, 1n)
  assert.equal((await socket.received.next()).case, 'ack')
  await roost.markRead(BOB)
  const readMark = await socket.received.next()
  assert.ok(readMark.case === 'read')
  assert.deepEqual([readMark.value.from, readMark.value.upTo?.seq], [BOB, 1n])
  socket.emit({ case: 'ack', value: { error: { code: Code.UNAVAILABLE, retryable: true } } })
  socket.emit({ case: 'read', value: { from: BOB, error: { code: Code.NOT_DELIVERED } } })
  const next = await server.welcome(undefined, { cursor: cursor(1n) })
  assert.deepEqual(await next.received.next(), readMark)
})

test('handlers survive an exception, and two of them send only one reply', async (test, server, errors) => {
  const roost = await server.open(test, await signedUpStore())
  for (let bot = 0; bot < 2; bot++) {
    startBot(roost, ({ content }) =>
      getText(content) === '1' ? assert.fail() : `re ${getText(content)}`,
    )
  }
  push(await server.welcome(), 1n, 2n, 3n)
  await until(roost, async () => (await texts(roost)).includes('re 3'))
  assert.deepEqual(await texts(roost), ['1', '2', '3', 're 2', 're 3'])
  assert.ok(errors() > 0)
})

test('presence subscriptions are refetched after a restore', async (test, server) => {
  mockRpc(test, (url) =>
    url.endsWith('/ListContacts')
      ? toBinary(
          ContactListSchema,
          create(ContactListSchema, { contacts: [{ user: 'carol', isSubscriber: true }] }),
        )
      : new Uint8Array(),
  )
  // Since the backup, Ann has shared her presence with Bob and stopped sharing it with Carol.
  const store = await signedUpStore()
  await store.write(async (tx) => {
    tx.put('profiles', {
      id: BOB,
      name: 'Bob',
      fetchedAtMs: Date.now(),
      isSubscribed: true,
      isSubscriber: true,
    })
    tx.put('profiles', {
      id: 'carol',
      name: 'Carol',
      fetchedAtMs: Date.now(),
      isSubscribed: false,
      isSubscriber: false,
    })
  })
  const roost = await server.open(test, store)
  const socket = await server.welcome()
  socket.emit({
    case: 'entries',
    value: { incarnation: 1n, skipped: [{ first: 1n, last: 2n ** 47n }] },
  })
  await until(roost, async () => (await roost.getChat(BOB)).profile?.isSubscribed === false)
  const profiles = await store.read((tx) => tx.scan('profiles'))
  assert.deepEqual(
    profiles.map(({ id, isSubscriber, isStale }) => [id, isSubscriber, isStale]),
    [
      [BOB, undefined, undefined],
      ['carol', true, undefined],
    ],
  )
})

test('a call fails over from a hung node, and the next call skips that node', async (test, server) => {
  const roost = await server.open(test, await openIndexedDb(crypto.randomUUID()))
  const requests: string[] = []
  test.mock.timers.enable({ apis: ['setTimeout'] })
  mockRpc(test, (url, _, signal) => {
    if (requests.push(url) === 1) test.mock.timers.tick(15_000)
    signal.throwIfAborted()
    return new Uint8Array()
  })
  for (let call = 0; call < 2; call++) await roost.requestPin('0151 00000001', 'DE')
  assert.deepEqual(
    requests,
    ['one', 'two', 'two'].map((node) => `http://${node}/roost.accounts.v1.Accounts/RequestPin`),
  )
})

test('a node URL may have a base path and a trailing slash', async (test, server) => {
  const requests: string[] = []
  mockRpc(test, (url) => {
    requests.push(url)
    return new Uint8Array()
  })
  const roost = await server.open(test, await signedUpStore(), { nodes: ['https://site/chat/'] })
  const socket = await server.welcome()
  assert.equal(socket.url, 'wss://site/chat/session')
  await roost.accounts.listDevices({})
  assert.ok(requests.includes('https://site/chat/roost.accounts.v1.Accounts/ListDevices'))
})

const tokenFor = (sub: unknown) =>
  `e30.${Buffer.from(JSON.stringify({ sub })).toString('base64url')}.`

test('application ids are encoded the same way as on the server', async () => {
  const uuid = '3f2b8c1e-9d4a-4e57-b6c0-7a1d5e9f0c23'
  const appIds = [
    'user:42',
    'user:Ann@example.com',
    'user:josé_',
    'user:+4915100000001',
    `group:${uuid}`,
    '+4915100000001',
    'billing',
  ]
  const expected = [
    'user.42',
    'user._ann_40example.com',
    'user.jos__c3__a9_5f',
    'user._2b4915100000001',
    `group.app.${uuid}`,
    '+4915100000001',
    'billing',
  ]
  assert.deepEqual(appIds.map(toRoostId), expected)
  // These are the longest ids that are not hashed.
  for (const id of ['Q'.repeat(29), 'q'.repeat(59)])
    assert.equal(toAppId(toRoostId(`user:${id}`)), id)
  assert.equal(
    toRoostId(`user:${'Q'.repeat(30)}`),
    'user._90a3c89d16d0fc995af32a183c4dd79a575d88714',
  )
  for (const id of ['Ann@example.com', 'josé_', 'F_a'])
    assert.equal(toAppId(toRoostId(`user:${id}`)), id)
  for (const id of ['', 'q'.repeat(256)]) assert.throws(() => toRoostId(`user:${id}`))
  assert.deepEqual([42, 'josé_', '???>>>'].map(tokenFor).map(userIdFromToken), [
    'user.42',
    'user.jos__c3__a9_5f',
    'user._3f_3f_3f_3e_3e_3e',
  ])
  for (const token of ['', 'a.b.c', tokenFor(undefined), tokenFor(2 ** 53)])
    assert.throws(() => userIdFromToken(token))
})

/**
 * Mocks token logins, with one device per key. The responses to the first `lostResponses` calls are
 * dropped.
 */
function mockLogins(test: TestContext, lostResponses = 0): { key: string; name: string }[] {
  const requests: { key: string; name: string }[] = []
  mockRpc(test, (url, request) => {
    if (!url.endsWith('/TokenLogin')) return new Uint8Array()
    const { token, key, deviceName } = fromBinary(TokenLoginRequestSchema, request)
    if (requests.push({ key: key.join(), name: deviceName }) <= lostResponses)
      throw new Error('the response was lost')
    const device = new Set(requests.map(({ key }) => key)).size
    return toBinary(
      TokenLoginResponseSchema,
      create(TokenLoginResponseSchema, { user: userIdFromToken(token), device }),
    )
  })
  return requests
}

test('token login adds one device per store and rejects another user', async (test, server) => {
  const requests = mockLogins(test, 2)
  const store = await openIndexedDb(crypto.randomUUID())
  await assert.rejects(
    (
      await server.open(test, store, {
        leaderElection: () => ({ whileLeader() {}, broadcast() {}, close() {} }),
      })
    ).signInWithToken(tokenFor('ann'), 'page'),
  )
  const roost = await server.open(test, store)
  for (let call = 0; call < 2; call++)
    assert.equal((await roost.signInWithToken(tokenFor('ann'), 'page')).device, 1)
  await assert.rejects(roost.signInWithToken(tokenFor('eve'), 'page'), /another user/)
  assert.deepEqual(requests, Array(3).fill(requests[0]))
})

test('logging in after device removal keeps the chats and does not resend', async (test, server) => {
  const requests = mockLogins(test)
  const roost = await server.open(test, await openIndexedDb(crypto.randomUUID()))
  await roost.signInWithToken(tokenFor('ann'), 'page')
  const first = await server.welcome()
  await roost.send(BOB, 'in flight')
  await first.received.next()
  push(first, 1n)
  await first.received.next()
  first.emit({ case: 'goodbye', value: { error: { code: Code.UNAUTHENTICATED } } })
  await until(roost, () => roost.account?.isRemoved)
  await assert.rejects(roost.send(BOB, 'unsent'), { name: 'DeviceRemovedError' })
  assert.equal((await roost.signInWithToken(tokenFor('ann'), 'page')).device, 2)
  assert.notEqual(requests[0]?.name, requests[1]?.name)
  const second = await server.welcome()
  assert.equal(second.hello?.attach?.cursor, undefined)
  push(second, 1n, 2n)
  assert.equal((await second.received.next()).case, 'ack')
  assert.deepEqual(
    (await roost.getMessages(BOB, 9)).map(({ status }) => status?.type),
    [undefined, 'unknown', undefined],
  )
})

test('a replaced device can be relinked only to the same user', async (test, server) => {
  mockRpc(test, () => new Uint8Array())
  const roost = await server.open(test, await signedUpStore())
  const socket = await server.welcome()
  push(socket, 1n)
  await socket.received.next()
  socket.emit({ case: 'goodbye', value: { error: { code: Code.REGISTERED_ELSEWHERE } } })
  await until(roost, () => roost.account?.isRemoved)
  await assert.rejects(roost.linkDevice('carol', 'code', 'browser'), /another user/)
  await roost.linkDevice('ann', 'code', 'browser')
  await server.welcome()
  assert.deepEqual([await texts(roost), roost.account?.isRemoved], [['1'], false])
})

test('a store error other than a full disk is reported as storeFailed', async (test, server) => {
  const store = await signedUpStore()
  const write = () => Promise.reject(new DOMException('broken', 'UnknownError'))
  const roost = await server.open(test, {
    read: (fn) => store.read(fn),
    write,
    clear: (metadata) => store.clear(metadata),
    close: () => store.close(),
  })
  await until(roost, () => roost.connection.type === 'storeFailed')
})

test('deleted text does not remain in any table or quote', async (test, server) => {
  const store = await signedUpStore()
  const roost = await server.open(test, store)
  const socket = await server.welcome()
  const deliver = async (seq: bigint, text: string, relation?: Relation) => {
    const relatesTo = relation ? { relation, author: BOB, messageRef: messageRef(1n) } : undefined
    const envelope = { ...entry(seq).envelope, body: Buffer.from(text), relatesTo }
    socket.emit({ case: 'entries', value: { incarnation: 1n, entries: [{ seq, envelope }] } })
    await socket.received.next()
    return (await roost.getMessages(BOB, 1))[0]?.reply
  }
  await deliver(1n, 'secret')
  assert.equal((await deliver(2n, 'reply', Relation.REPLY))?.text, 'secret')
  assert.equal((await deliver(3n, '', Relation.DELETION))?.isDeleted, true)
  for (const table of Object.keys(PRIMARY_KEYS) as Table[])
    assert.doesNotMatch(JSON.stringify(await store.read((tx) => tx.scan(table))), /secret/)
})

test('search ignores accents and word order', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  await roost.send(BOB, 'Müller café')
  assert.equal((await roost.search('cafe muller', 9)).length, 1)
})

test('a quote shows the real author of the quoted message', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  const socket = await server.welcome()
  const relatesTo = { relation: Relation.REPLY, author: 'shop', messageRef: messageRef(1n) }
  const reply = { seq: 2n, envelope: { ...entry(2n).envelope, relatesTo } }
  socket.emit({ case: 'entries', value: { incarnation: 1n, entries: [entry(1n), reply] } })
  await socket.received.next()
  assert.equal((await roost.getMessages(BOB, 1))[0]?.reply?.author, BOB)
})

test('a sender cannot backdate a chat', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  const socket = await server.welcome()
  const deliver = async (seq: bigint, fields: object) => {
    socket.emit({
      case: 'entries',
      value: {
        incarnation: 1n,
        entries: [{ seq, envelope: { ...entry(seq).envelope, ...fields } }],
      },
    })
    await socket.received.next()
  }
  const relatesTo = { relation: Relation.REACTION, author: BOB, messageRef: messageRef(1n) }
  await deliver(1n, { sentAtMs: 2_000n })
  await deliver(2n, { sentAtMs: 1_000n })
  await deliver(3n, { relatesTo, body: Buffer.from('👍🏽') })
  assert.equal((await roost.getChat(BOB)).timestampMs, 2_000)
  assert.deepEqual((await roost.getMessages(BOB, 2))[0]?.reactions, { [BOB]: '👍🏽' })
})

test('one sender with many groups cannot starve a bot', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  let release = (): void => {}
  const released = new Promise<void>((resolve) => (release = resolve))
  const handledAuthors: string[] = []
  startBot(roost, ({ author }) => {
    handledAuthors.push(author)
    return author === BOB ? release() : released
  })
  const socket = await server.welcome()
  for (let index = 1; index <= 71; index++) {
    const { seq, envelope } = entry(BigInt(index))
    const fields = index <= 70 ? { from: 'carol', group: `group.${index}` } : {}
    socket.emit({
      case: 'entries',
      value: { incarnation: 1n, entries: [{ seq, envelope: { ...envelope, ...fields } }] },
    })
  }
  for (let attempt = 0; attempt < 1_000 && handledAuthors.length < 71; attempt++)
    await new Promise((resolve) => setTimeout(resolve, 10))
  assert.deepEqual([handledAuthors.indexOf(BOB), handledAuthors.length], [4, 71])
})

test('a bot skips bot replies, and a hung chat does not block other chats', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  startBot(roost, ({ chat, content }) =>
    chat === 'carol' ? new Promise(() => {}) : `re ${getText(content)}`,
  )
  const entries = [{ from: 'carol' }, { id: 'reply.1' }, {}].map((fields, index) => {
    const { seq, envelope } = entry(BigInt(index + 1))
    return { seq, envelope: { ...envelope, ...fields } }
  })
  const socket = await server.welcome()
  socket.emit({ case: 'entries', value: { incarnation: 1n, entries } })
  await until(roost, async () => (await texts(roost)).includes('re 3'))
  assert.deepEqual(await texts(roost), ['2', '3', 're 3'])
  assert.match((await roost.getMessages(BOB, 1))[0]?.id ?? '', /^reply\./)
})

test('the last event that a blocked user receives is an offline presence', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  const socket = await server.welcome()
  await until(roost, () => roost.connection.type === 'online')
  const nextEvent = async () => {
    const { case: type, value } = await socket.received.next()
    assert.ok(type === 'ephemeral')
    return [value.to, value.event.case === 'presence' ? value.event.value.online : 'typing']
  }
  roost.setPresence(true)
  assert.deepEqual(await nextEvent(), ['', true])
  // This online presence races with the offline presence that the server sends when Bob is blocked.
  mockRpc(test, () => {
    roost.requestPresence(BOB)
    return new Uint8Array()
  })
  await roost.setBlocked(BOB, true)
  for (const user of [BOB, 'carol']) {
    roost.requestPresence(user)
    roost.sendTyping(user, true)
  }
  assert.deepEqual(await nextEvent(), [BOB, true])
  assert.deepEqual(await nextEvent(), [BOB, false])
  assert.deepEqual(await nextEvent(), ['carol', true])
})

test('a large address book is looked up in batches', async (test, server) => {
  const requests: number[] = []
  mockRpc(test, (_, request) => {
    requests.push(fromBinary(FindContactsRequestSchema, request).phones.length)
    return new Uint8Array()
  })
  const roost = await server.open(test, await signedUpStore())
  await roost.findContacts(Array(1_500).fill('+4915100000001'))
  assert.deepEqual(requests, [1_000, 500])
})

test('sending clears only an identical draft', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  await roost.updateChat(BOB, { draft: 'half a sentence' })
  await roost.send(BOB, 'forwarded')
  assert.equal((await roost.getChat(BOB)).draft, 'half a sentence')
  await roost.send(BOB, 'half a sentence')
  assert.equal((await roost.getChat(BOB)).draft, '')
})

test('a handshake that timed out gets more time on the next attempt', async (test, server) => {
  const store = await signedUpStore()
  test.mock.timers.enable({ apis: ['setTimeout'] })
  await server.open(test, store)
  await server.sockets.next()
  test.mock.timers.tick(10_000)
  while (server.sockets.items.length === 0) {
    test.mock.timers.tick(10)
    await new Promise(setImmediate)
  }
  const close = test.mock.method(await server.sockets.next(), 'close')
  test.mock.timers.tick(15_000)
  assert.equal(close.mock.callCount(), 0)
  test.mock.timers.tick(5_000)
  assert.equal(close.mock.callCount(), 1)
})
