/** A server that is newer than this client. */

import assert from 'node:assert/strict'
import { test as nodeTest, type TestContext } from 'node:test'
import { create, toBinary } from '@bufbuild/protobuf'
import { BinaryWriter, WireType } from '@bufbuild/protobuf/wire'
import { Refusal, type Roost } from '../src/client.js'
import { textOf } from '../src/core/body.js'
import { type Code, EnvelopeSchema, ErrorSchema, Kind, NoticeSchema, type Relation, type Send, ServerFrameSchema, Status } from '../src/gen/roost/v1/messaging_pb.js'
import { BOB, entry, place, Server, signedUp, type Socket, until } from './server.js'

/** A number that no field and no value of an enum has. */
const NEW: number = 999
const $unknown = [{ no: NEW, wireType: WireType.LengthDelimited, data: new Uint8Array([2, 8, 1]) }]

function test(name: string, work: (roost: Roost, socket: Socket, server: Server, test: TestContext) => Promise<void>): void {
  void nodeTest(name, { timeout: 30_000 }, async (test) => {
    const server = new Server()
    const roost = await server.open(test, await signedUp())
    await work(roost, await server.welcome(), server, test)
  })
}

/** Gives the client texts of Bob with other fields. Returns all that it shows after it has acknowledged them. */
async function shown(roost: Roost, socket: Socket, ...changes: object[]): Promise<string[]> {
  const entries = changes.map((change, at) => {
    const { seq, envelope } = entry(BigInt(at + 1))
    return { seq, envelope: Object.assign(create(EnvelopeSchema, envelope), change) }
  })
  socket.say({ case: 'entries', value: { incarnation: 1n, entries } })
  const ack = await socket.heard.next()
  assert.equal(ack.case === 'ack' && ack.value.cursor?.seq, BigInt(entries.length))
  const chats = await Promise.all((await roost.chats()).map(({ id }) => roost.messages(id, 100)))
  return chats.flat().map(({ content }) => textOf(content) || content.is)
}

test('an unknown frame and unknown fields are ignored', async (roost, socket) => {
  socket.onmessage?.({ data: toBinary(ServerFrameSchema, { ...create(ServerFrameSchema), $unknown }) })
  assert.deepEqual(await shown(roost, socket, { $unknown }), ['1'])
})

test('an unknown notice is acknowledged, and not shown', async (roost, socket) => {
  const body = toBinary(NoticeSchema, { ...create(NoticeSchema), $unknown })
  assert.deepEqual(await shown(roost, socket, { kind: Kind.NOTICE, body }, {}), ['2'])
})

test('an unknown kind is acknowledged and shown as such, and data is not shown', async (roost, socket) => {
  assert.deepEqual(await shown(roost, socket, { kind: NEW }, { kind: Kind.DATA }, {}), ['unknown', '3'])
})

test('a message with an unknown relation is a message of its own, and changes no other one', async (roost, socket) => {
  const { about } = create(EnvelopeSchema, { about: { relation: NEW as Relation, author: BOB, place: place(1n) } })
  assert.deepEqual(await shown(roost, socket, {}, { about }), ['1', '2'])
})

test('a message that is refused with an unknown code is sent again only if the refusal is retryable', async (roost, socket) => {
  await roost.send(BOB, 'hello')
  for (const retryable of [true, false]) {
    const { id, to } = (await socket.heard.next()).value as Send
    socket.say({ case: 'answer', value: { id, to, status: Status.REFUSED, error: { code: NEW as Code, retryable } } })
  }
  await until(roost, async () => (await roost.waiting()) === 0)
  assert.deepEqual((await roost.messages(BOB, 9)).map(({ sent }) => sent), [{ is: 'refused', code: NEW }])
})

test('a goodbye with an unknown code is the end only if it is not retryable', async (roost, socket, server) => {
  socket.say({ case: 'goodbye', value: { error: { code: NEW as Code, retryable: true } } })
  const next = await server.welcome()
  next.say({ case: 'goodbye', value: { error: { code: NEW as Code } } })
  await until(roost, () => roost.connection.is === 'ended')
  assert.deepEqual(roost.connection, { is: 'ended', code: NEW })
})

test('a call that is refused with an unknown code says whether it is retryable', async (roost, _socket, _server, test) => {
  const field = (number: number, bytes: Uint8Array) => new BinaryWriter().tag(number, WireType.LengthDelimited).bytes(bytes).finish()
  for (const retryable of [true, false]) {
    const error = toBinary(ErrorSchema, create(ErrorSchema, { code: NEW as Code, retryable }))
    // A `google.rpc.Status` with the code 9 and one detail.
    const detail = Buffer.concat([field(1, Buffer.from('type.googleapis.com/roost.v1.Error')), field(2, error)])
    const status = Buffer.concat([Buffer.from([8, 9]), field(3, detail)]).toString('base64')
    const headers = { 'content-type': 'application/grpc-web+proto', 'grpc-status': '9', 'grpc-status-details-bin': status }
    test.mock.method(globalThis, 'fetch', async () => new Response('', { headers }))
    await assert.rejects(roost.accounts.listDevices({}), (thrown) => thrown instanceof Refusal && thrown.code === NEW && thrown.isRetryable === retryable)
    test.mock.restoreAll()
  }
})
