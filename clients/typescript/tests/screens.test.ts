/** Tests for profiles, groups, events, retries, notifications and signing out. */

import assert from 'node:assert/strict'
import type { TestContext } from 'node:test'
import { create, fromBinary, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import { startBot } from '../src/bot.js'
import { Code, type Draft, InvalidError, type Roost, type RoostEvent } from '../src/client.js'
import { PRIMARY_KEYS, type Store, type Table, type WriteTransaction } from '../src/core/store.js'
import {
  CreateGroupRequestSchema,
  GetProfilesRequestSchema,
  GroupSchema,
  ProfileSchema,
  ProfilesSchema,
} from '../src/gen/roost/accounts/v1/accounts_pb.js'
import { type EnvelopeSchema, Relation } from '../src/gen/roost/v1/messaging_pb.js'
import { png } from './image_fixtures.js'
import {
  BOB,
  entry,
  type MockSocket,
  messageRef,
  mockRpc,
  signedUpStore,
  test,
  until,
} from './mock_server.js'

const STRANGER = '+15550001'

/** Delivers an entry, by default a text from Bob, and waits until it is stored. */
async function deliver(
  socket: MockSocket,
  seq: bigint,
  fields: MessageInitShape<typeof EnvelopeSchema> = {},
): Promise<void> {
  const envelope = { ...entry(seq).envelope, ...fields } as object
  socket.emit({ case: 'entries', value: { incarnation: 1n, entries: [{ seq, envelope }] } })
  while ((await socket.received.next()).case !== 'ack');
}

/** Answers profile requests, and returns their log. The first batch omits `missing` users. */
function mockProfiles(test: TestContext, avatarId: () => string, missing = 0): string[] {
  const requests: string[] = []
  mockRpc(test, (url, request) => {
    const profile = { name: 'Name', avatarId: avatarId() }
    if (url.endsWith('/GetProfile')) {
      requests.push('avatar')
      return toBinary(ProfileSchema, create(ProfileSchema, { ...profile, avatar: png(1, 1) }))
    }
    if (!url.endsWith('/GetProfiles')) return new Uint8Array()
    const { users } = fromBinary(GetProfilesRequestSchema, request)
    const found = users.slice(requests.push(`${users.length} names`) === 1 ? missing : 0)
    const profiles = Object.fromEntries(found.map((user) => [user, profile]))
    return toBinary(ProfilesSchema, create(ProfilesSchema, { profiles }))
  })
  return requests
}

async function addChats(roost: Roost, count: number): Promise<void> {
  await roost.context.store.write(async (tx) => {
    for (let index = 0; index < count; index++)
      tx.put('chats', { id: `user${index}`, timestampMs: index % 7, draft: 'listed' })
  })
}

const hasFetched = async (store: Store) =>
  (await store.read((tx) => tx.scan('fetches'))).length === 0

test('names come in batches before avatars, and missing ones are retried', async (test, server) => {
  const requests = mockProfiles(test, () => (requests.length === 2 ? 'v1' : ''), 10)
  const store = await signedUpStore()
  const roost = await server.open(test, store)
  await addChats(roost, 102)
  await roost.getChats()
  await server.welcome()
  await until(roost, async () => (await roost.getChats()).every(({ profile }) => profile.name))
  await until(roost, () => hasFetched(store))
  assert.deepEqual(requests.slice(0, 2), ['100 names', '2 names'])
  assert.ok(requests.includes('10 names'))
})

test('an avatar is downloaded once per version', async (test, server) => {
  let avatarId = 'v1'
  const requests = mockProfiles(test, () => avatarId)
  const store = await signedUpStore()
  const roost = await server.open(test, store)
  await deliver(await server.welcome(), 1n)
  for (avatarId of ['v1', 'v1', 'v2']) {
    const count = requests.length
    roost.refreshProfile(BOB)
    await until(roost, async () => requests.length > count && (await hasFetched(store)))
  }
  assert.deepEqual(requests, ['1 names', 'avatar', '1 names', '1 names', 'avatar'])
  assert.deepEqual((await roost.getCachedProfile(BOB)).avatar, png(1, 1))
})

test('a message touches as many rows with 500 chats as with one', async (test, server) => {
  const costs: number[] = []
  for (const chats of [0, 500]) {
    const store = await signedUpStore()
    let rows = 0
    const counted = (tx: WriteTransaction): WriteTransaction => ({
      get: (table, key) => tx.get(table, key),
      count: (table, range) => tx.count(table, range),
      delete: (table, key) => tx.delete(table, key),
      put(table, row) {
        rows += Number(table === 'chats' || table === 'profiles')
        tx.put(table, row)
      },
      async scan(table, range) {
        const result = await tx.scan(table, range)
        rows += table === 'chats' || table === 'profiles' ? result.length : 0
        return result
      },
    })
    const roost = await server.open(test, {
      read: (fn) => store.read((tx) => fn(counted(tx as WriteTransaction))),
      write: (fn) => store.write((tx) => fn(counted(tx))),
      clear: (metadata) => store.clear(metadata),
      close: () => store.close(),
    })
    await addChats(roost, chats)
    const socket = await server.welcome()
    await deliver(socket, 1n)
    const events: RoostEvent[] = []
    roost.subscribe((event) => event.type === 'changed' && events.push(event))
    rows = 0
    await deliver(socket, 2n)
    await roost.takeNotifications()
    costs.push(rows)
    const localId = (await roost.getChat(BOB)).lastMessage?.localId
    const messages = [{ chat: BOB, localId }]
    assert.deepEqual(events, [
      { type: 'changed', chats: [BOB], messages, profiles: [], groups: [] },
    ])
    roost.close()
  }
  assert.ok(costs[0] && costs[0] === costs[1], `${costs}`)
})

test('the pages of the chat list add up to the list', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  await addChats(roost, 25)
  await roost.updateChat('user0', { isPinned: true })
  await roost.updateChat('user1', { isArchived: true })
  await roost.deleteChat('user2')
  for (const [isArchived, length] of [
    [undefined, 24],
    [false, 23],
    [true, 1],
  ] as const) {
    const all = await roost.getChats(Infinity, undefined, isArchived)
    const paged = await roost.getChats(4, undefined, isArchived)
    for (let page = 0; page < 6; page++)
      paged.push(...(await roost.getChats(4, paged.at(-1)?.sortKey, isArchived)))
    assert.deepEqual([paged, all.length, all[0]?.isPinned], [all, length, !isArchived])
  }
})

test('a retry creates the same group, even after a restart', async (test, server) => {
  const ids: string[] = []
  let isLost = true
  mockRpc(test, (url, request) => {
    if (!url.endsWith('/CreateGroup')) return new Uint8Array()
    const { group } = fromBinary(CreateGroupRequestSchema, request)
    ids.push(group)
    if (isLost) throw new Error('the response was lost')
    return toBinary(GroupSchema, create(GroupSchema, { group }))
  })
  const store = await signedUpStore()
  await assert.rejects((await server.open(test, store)).createGroup('Trip', [BOB]))
  isLost = false
  const roost = await server.open(test, store)
  assert.equal((await roost.createGroup('Trip', [BOB])).id, ids[0])
  assert.notEqual((await roost.createGroup('Trip', [BOB])).id, ids[0])
})

test('an invalid reply does not stop a bot', async (test, server, errors) => {
  const roost = await server.open(test, await signedUpStore())
  const replies = [42, { type: 'reaction', emoji: 'text' }, { type: 'file' }, 'at last']
  startBot(roost, (target) => {
    const reply = replies.shift()
    return (typeof reply === 'object' ? { ...reply, target } : reply) as Draft
  })
  const socket = await server.welcome()
  for (const seq of [1n, 2n, 3n, 4n]) await deliver(socket, seq)
  await until(roost, async () => (await roost.getChat(BOB)).lastMessage?.text === 'at last')
  assert.equal(errors(), 3)
})

test('listening has no side effects, and a reply stays in its chat', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  const heard = new Promise<Parameters<typeof roost.resend>[0]>((resolve) =>
    roost.onMessage(resolve),
  )
  await deliver(await server.welcome(), 1n)
  await roost.send('carol', 'has the same local id')
  await assert.rejects(roost.send('carol', 'reply', await heard), InvalidError)
  assert.equal(await roost.getUnreadCount(), 1)
  assert.equal(await roost.flush(10), false)
})

test('a file has the type that its bytes show', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  for (const [bytes, type, expected] of [
    [png(1, 1), 'text/html', 'image/png'],
    [png(30_000, 30_000), 'image/png', 'application/octet-stream'],
    [Buffer.from('<svg/>'), 'IMAGE/svg+xml', 'application/octet-stream'],
    [Buffer.from('%PDF'), 'application/pdf', 'application/pdf'],
  ] as const) {
    const message = await roost.sendFile(BOB, { content: new Blob([bytes as BlobPart], { type }) })
    assert.equal((await roost.getFile(message))?.type, expected)
  }
})

test('an avatar that other devices would discard is refused', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  const avatar = { bytes: png(2_000, 2_000), mimeType: 'image/png' }
  await assert.rejects(roost.setProfile({ avatar }), InvalidError)
})

test('a message alerts once, and stays away once it is gone', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  const socket = await server.welcome()
  const take = async () =>
    (await roost.takeNotifications()).notifications.map(
      ({ isNew, messages }) => `${messages.map(({ message }) => message.text)}${isNew ? '!' : ''}`,
    )
  await deliver(socket, 1n)
  assert.deepEqual([await take(), await take()], [['1!'], ['1']])
  await deliver(socket, 2n)
  assert.deepEqual(await take(), ['1,2!'])
  const relatesTo = { relation: Relation.DELETION, author: BOB, messageRef: messageRef(2n) }
  await deliver(socket, 3n, { relatesTo, body: new Uint8Array() })
  assert.deepEqual(await take(), ['1'])
  await roost.dismissNotification(BOB)
  assert.deepEqual(await take(), [])
  await roost.updateChat(BOB, { isMuted: true })
  await deliver(socket, 4n)
  assert.deepEqual(await take(), [])
  await roost.updateChat(BOB, { isMuted: false })
  assert.deepEqual(await take(), ['4'])
  await roost.markRead(BOB)
  assert.deepEqual(await take(), [])
})

test("a stranger's title shows their number", async (test, server) => {
  mockProfiles(test, () => '')
  const roost = await server.open(test, await signedUpStore())
  await deliver(await server.welcome(), 1n, { from: STRANGER })
  await until(roost, async () => (await roost.getCachedProfile(STRANGER)).name)
  const [notification] = (await roost.takeNotifications()).notifications
  assert.equal(notification?.title, `\u200e${STRANGER} ~\u2068Name\u2069`)
})

test('an offline sign-out is completed when the store is next online', async (test, server) => {
  const store = await signedUpStore()
  const roost = await server.open(test, store)
  assert.deepEqual([await roost.signOut(), roost.account], [false, undefined])
  const request = new Promise<string>((resolve) =>
    mockRpc(test, (url) => {
      resolve(url)
      return new Uint8Array()
    }),
  )
  await server.open(test, store)
  assert.match(await request, /SignOut$/)
})

test('a device that is removed with a wipe deletes its chats', async (test, server) => {
  const store = await signedUpStore()
  const roost = await server.open(test, store)
  const socket = await server.welcome()
  await deliver(socket, 1n)
  socket.emit({ case: 'goodbye', value: { error: { code: Code.DEVICE_WIPED } } })
  await until(roost, () => roost.connection.type === 'signedOut')
  for (const table of Object.keys(PRIMARY_KEYS) as Table[])
    assert.doesNotMatch(JSON.stringify(await store.read((tx) => tx.scan(table))), /ann|bob/)
})
