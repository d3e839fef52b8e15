import assert from 'node:assert/strict'
import { test } from 'node:test'
import { create } from '@bufbuild/protobuf'
import { type Effect, type OutgoingMessage, Session } from '../src/core/session.js'
import {
  Code,
  ErrorSchema,
  Kind,
  type Send,
  SendResponseSchema,
  ServerFrameSchema,
  Status,
  WelcomeSchema,
} from '../src/gen/roost/v1/messaging_pb.js'

const NOW = 1_000_000
const BOB = '+4915100000002'

const message = (localId: number, to = BOB): OutgoingMessage => ({
  localId,
  id: `m${localId}`,
  to,
  kind: Kind.TEXT,
  body: new Uint8Array([localId]),
  sentAtMs: 5,
})

function openSession({ inFlightMax = 100, conversationInFlightMax = 0 } = {}): Session {
  let producerId = 0n
  const session = new Session(
    { user: 'ann', device: 1, key: new Uint8Array(32) },
    () => ++producerId,
    NOW,
  )
  const value = create(WelcomeSchema, {
    serverTimeMs: 7_000n,
    bodyBytesMax: 10,
    inFlightMax,
    conversationInFlightMax,
  })
  session.receive(create(ServerFrameSchema, { frame: { case: 'welcome', value } }), NOW)
  return session
}

const sends = (effects: Effect[]): Send[] =>
  effects.flatMap((effect) =>
    effect.type === 'write' && effect.frame.frame.case === 'send' ? [effect.frame.frame.value] : [],
  )

const ids = (effects: Effect[]): string[] =>
  sends(effects).map((send) => `${send.id}@${send.producerId}:${send.position}`)

function respond(session: Session, id: string, code?: Code, nowMs = NOW): Effect[] {
  const error =
    code === undefined ? undefined : create(ErrorSchema, { code, retryable: code >= 32 })
  const status = error ? Status.REJECTED : Status.ACCEPTED
  const value = create(SendResponseSchema, { id, to: BOB, status, error })
  return session.receive(create(ServerFrameSchema, { frame: { case: 'send', value } }), nowMs)
}

test('messages are sent in order, up to the in-flight limit', () => {
  const session = openSession({ conversationInFlightMax: 2 })
  assert.deepEqual(ids(session.send([message(2), message(1), message(3)], NOW)), [
    'm1@1:1',
    'm2@1:2',
  ])
  assert.deepEqual(ids(respond(session, 'm1')), ['m3@1:3'])
})

test('after a retryable rejection, all messages are resent in order with a new producer id', () => {
  const session = openSession()
  session.send([message(1), message(2), message(3)], NOW)
  respond(session, 'm1')
  assert.deepEqual(ids(respond(session, 'm2', Code.OVERLOADED)), [])
  assert.deepEqual(ids(session.send([message(4)], NOW)), [])
  assert.deepEqual(ids(respond(session, 'm3', Code.POSITION_GAP)), [])
  assert.equal(session.nextTimerAtMs(), NOW + 250)
  assert.deepEqual(ids(session.handleTimer(NOW + 250)), ['m2@2:1', 'm3@2:2', 'm4@2:3'])
})

test('the send time is stored before a message is sent, and later messages wait their turn', () => {
  const session = openSession()
  const { sentAtMs: _, ...newMessage } = message(1)
  const effects = session.send([newMessage], NOW + 10)
  assert.deepEqual(ids(effects), [])
  const storeEffect = effects.find((effect) => effect.type === 'prepare')
  assert.ok(storeEffect)
  assert.equal(storeEffect.messages[0]?.sentAtMs, 7_010)
  assert.deepEqual(ids(session.send([message(2)], NOW + 10)), [])
  assert.deepEqual(ids(session.handlePrepared(BOB, storeEffect.messages, NOW + 10)), [
    'm1@1:1',
    'm2@1:2',
  ])
})

test('an unavailable recipient does not block others', () => {
  const session = openSession()
  session.send([message(1)], NOW)
  respond(session, 'm1', Code.UNAVAILABLE)
  assert.deepEqual(ids(session.send([message(2, 'carol')], NOW)), ['m2@3:1'])
})

test('an elapsed backoff does not set a timer, even if messages are still queued', () => {
  const session = openSession({ conversationInFlightMax: 1 })
  session.send([message(1), message(2)], NOW)
  respond(session, 'm1', Code.OVERLOADED)
  assert.deepEqual(ids(session.handleTimer(NOW + 250)), ['m1@2:1'])
  assert.equal(session.nextTimerAtMs(), NOW + 20_000)
})

test('an idle connection is pinged once, and closed if the pong does not arrive', () => {
  const session = openSession()
  assert.equal(session.nextTimerAtMs(), NOW + 20_000)
  const [ping] = session.handleTimer(NOW + 20_000)
  assert.ok(ping?.type === 'write' && ping.frame.frame.case === 'ping')
  assert.deepEqual(session.handleTimer(NOW + 29_999), [])
  assert.deepEqual(session.handleTimer(NOW + 30_000), [{ type: 'ended' }])
})

test('a pong may be late while a file transfer makes progress, but not forever', () => {
  const session = openSession()
  session.ping(NOW)
  session.handleTransferProgress(NOW + 5_000)
  assert.deepEqual(session.handleTimer(NOW + 10_000), [])
  session.handleTransferProgress(NOW + 39_000)
  assert.deepEqual(session.handleTimer(NOW + 40_000), [{ type: 'ended' }])
})
