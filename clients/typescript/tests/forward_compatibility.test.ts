/** Behavior against a server that is newer than this client. */

import assert from 'node:assert/strict'
import { test as nodeTest, type TestContext } from 'node:test'
import { create, toBinary } from '@bufbuild/protobuf'
import { BinaryWriter, WireType } from '@bufbuild/protobuf/wire'
import { type Roost, ServerError } from '../src/client.js'
import { getText } from '../src/core/body.js'
import {
  type Code,
  EnvelopeSchema,
  ErrorSchema,
  Kind,
  NoticeSchema,
  type Relation,
  type Send,
  ServerFrameSchema,
  Status,
} from '../src/gen/roost/v1/messaging_pb.js'
import {
  BOB,
  entry,
  MockServer,
  type MockSocket,
  messageRef,
  signedUpStore,
  until,
} from './mock_server.js'

/** A number that no field or enum value uses. */
const UNKNOWN: number = 999
const $unknown = [
  { no: UNKNOWN, wireType: WireType.LengthDelimited, data: new Uint8Array([2, 8, 1]) },
]

function test(
  name: string,
  fn: (roost: Roost, socket: MockSocket, server: MockServer, test: TestContext) => Promise<void>,
): void {
  void nodeTest(name, { timeout: 30_000 }, async (test) => {
    const server = new MockServer()
    const roost = await server.open(test, await signedUpStore())
    await fn(roost, await server.welcome(), server, test)
  })
}

/**
 * Delivers one text message from Bob per element of `overrides`. Returns all displayed messages
 * once they are acknowledged.
 */
async function deliverAndRead(
  roost: Roost,
  socket: MockSocket,
  ...overrides: object[]
): Promise<string[]> {
  const entries = overrides.map((fields, index) => {
    const { seq, envelope } = entry(BigInt(index + 1))
    return { seq, envelope: Object.assign(create(EnvelopeSchema, envelope), fields) }
  })
  socket.emit({ case: 'entries', value: { incarnation: 1n, entries } })
  const ack = await socket.received.next()
  assert.equal(ack.case === 'ack' && ack.value.cursor?.seq, BigInt(entries.length))
  const chats = await Promise.all(
    (await roost.getChats()).map(({ id }) => roost.getMessages(id, 100)),
  )
  return chats.flat().map(({ content }) => getText(content) || content.type)
}

test('an unknown frame and unknown fields are ignored', async (roost, socket) => {
  socket.onmessage?.({
    data: toBinary(ServerFrameSchema, { ...create(ServerFrameSchema), $unknown }),
  })
  assert.deepEqual(await deliverAndRead(roost, socket, { $unknown }), ['1'])
})

test('an unknown notice is acknowledged but not shown', async (roost, socket) => {
  const body = toBinary(NoticeSchema, { ...create(NoticeSchema), $unknown })
  assert.deepEqual(await deliverAndRead(roost, socket, { kind: Kind.NOTICE, body }, {}), ['2'])
})

test('an unknown kind is shown as unknown, and data messages are hidden', async (roost, socket) => {
  assert.deepEqual(
    await deliverAndRead(roost, socket, { kind: UNKNOWN }, { kind: Kind.DATA }, {}),
    ['unsupported', '3'],
  )
})

test('a message with an unknown relation is unsupported', async (roost, socket) => {
  const { relatesTo } = create(EnvelopeSchema, {
    relatesTo: { relation: UNKNOWN as Relation, author: BOB, messageRef: messageRef(1n) },
  })
  assert.deepEqual(await deliverAndRead(roost, socket, {}, { relatesTo }), ['1', 'unsupported'])
})

test('a send with an unknown error code is retried only if retryable', async (roost, socket) => {
  await roost.send(BOB, 'hello')
  for (const retryable of [true, false]) {
    const { id, to } = (await socket.received.next()).value as Send
    socket.emit({
      case: 'send',
      value: { id, to, status: Status.REJECTED, error: { code: UNKNOWN as Code, retryable } },
    })
  }
  await until(roost, async () => (await roost.getChat(BOB)).lastMessage?.status?.type !== 'queued')
  assert.deepEqual(
    (await roost.getMessages(BOB, 9)).map(({ status }) => status),
    [{ type: 'rejected', code: UNKNOWN }],
  )
})

test('a goodbye with an unknown code is final unless retryable', async (roost, socket, server) => {
  socket.emit({ case: 'goodbye', value: { error: { code: UNKNOWN as Code, retryable: true } } })
  const next = await server.welcome()
  next.emit({ case: 'goodbye', value: { error: { code: UNKNOWN as Code } } })
  await until(roost, () => roost.connection.type === 'ended')
  assert.deepEqual(roost.connection, { type: 'ended', code: UNKNOWN })
})

test('a call preserves an unknown error code and its retryable flag', async (roost, _socket, _server, test) => {
  const field = (number: number, bytes: Uint8Array) =>
    new BinaryWriter().tag(number, WireType.LengthDelimited).bytes(bytes).finish()
  for (const retryable of [true, false]) {
    const error = toBinary(ErrorSchema, create(ErrorSchema, { code: UNKNOWN as Code, retryable }))
    // A `google.rpc.Status` with code 9 and one detail.
    const detail = Buffer.concat([
      field(1, Buffer.from('type.googleapis.com/roost.v1.Error')),
      field(2, error),
    ])
    const status = Buffer.concat([Buffer.from([8, 9]), field(3, detail)]).toString('base64')
    const headers = {
      'content-type': 'application/grpc-web+proto',
      'grpc-status': '9',
      'grpc-status-details-bin': status,
    }
    test.mock.method(globalThis, 'fetch', async () => new Response('', { headers }))
    await assert.rejects(
      roost.accounts.listDevices({}),
      (error) =>
        error instanceof ServerError && error.code === UNKNOWN && error.isRetryable === retryable,
    )
    test.mock.restoreAll()
  }
})
