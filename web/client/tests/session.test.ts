import assert from 'node:assert/strict'
import { test } from 'node:test'
import { create } from '@bufbuild/protobuf'
import { type Effect, type Outgoing, Session } from '../src/core/session.js'
import {
  Code,
  ErrorSchema,
  Kind,
  type Send,
  SendAnswerSchema,
  ServerFrameSchema,
  Status,
  WelcomeSchema,
} from '../src/gen/roost/v1/messaging_pb.js'

const NOW = 1_000_000
const BOB = '+4915100000002'

const message = (order: number, to = BOB): Outgoing => ({
  order,
  id: `m${order}`,
  to,
  kind: Kind.TEXT,
  body: new Uint8Array([order]),
  sentAtMs: 5,
})

function opened({ inFlightMax = 100, conversationInFlightMax = 0 } = {}): Session {
  let chain = 0n
  const session = new Session({ user: 'ann', device: 1, key: new Uint8Array(32) }, () => ++chain, NOW)
  const value = create(WelcomeSchema, { serverTimeMs: 7_000n, bodyBytesMax: 10, inFlightMax, conversationInFlightMax })
  session.receive(create(ServerFrameSchema, { frame: { case: 'welcome', value } }), NOW)
  return session
}

const sends = (effects: Effect[]): Send[] =>
  effects.flatMap((effect) => (effect.is === 'write' && effect.frame.frame.case === 'send' ? [effect.frame.frame.value] : []))

const ids = (effects: Effect[]): string[] => sends(effects).map((send) => `${send.id}@${send.chain}:${send.position}`)

function answer(session: Session, id: string, code?: Code, nowMs = NOW): Effect[] {
  const error = code === undefined ? undefined : create(ErrorSchema, { code, retryable: code >= 32 })
  const status = error ? Status.REFUSED : Status.ACCEPTED
  const value = create(SendAnswerSchema, { id, to: BOB, status, error })
  return session.receive(create(ServerFrameSchema, { frame: { case: 'answer', value } }), nowMs)
}

test('messages leave in order, at most as many as the server takes', () => {
  const session = opened({ conversationInFlightMax: 2 })
  assert.deepEqual(ids(session.send([message(2), message(1), message(3)], NOW)), ['m1@1:1', 'm2@1:2'])
  assert.deepEqual(ids(answer(session, 'm1')), ['m3@1:3'])
})

test('after a refusal for now, all messages go again in order, in a new chain', () => {
  const session = opened()
  session.send([message(1), message(2), message(3)], NOW)
  answer(session, 'm1')
  assert.deepEqual(ids(answer(session, 'm2', Code.OVERLOADED)), [])
  assert.deepEqual(ids(session.send([message(4)], NOW)), [])
  assert.deepEqual(ids(answer(session, 'm3', Code.POSITION_GAP)), [])
  assert.equal(session.wakeAtMs(), NOW + 250)
  assert.deepEqual(ids(session.wake(NOW + 250)), ['m2@2:1', 'm3@2:2', 'm4@2:3'])
})

test('the sending time is stored before a message leaves, and later ones wait for that', () => {
  const session = opened()
  const { sentAtMs: _, ...fresh } = message(1)
  const effects = session.send([fresh], NOW + 10)
  assert.deepEqual(ids(effects), [])
  const stamp = effects.find((effect) => effect.is === 'stamp')
  assert.ok(stamp)
  assert.equal(stamp.messages[0]?.sentAtMs, 7_010)
  assert.deepEqual(ids(session.send([message(2)], NOW + 10)), [])
  assert.deepEqual(ids(session.stamped(BOB, stamp.messages, NOW + 10)), ['m1@1:1', 'm2@1:2'])
})

test('a recipient that takes nothing holds up no other one', () => {
  const session = opened()
  session.send([message(1)], NOW)
  answer(session, 'm1', Code.UNAVAILABLE)
  assert.deepEqual(ids(session.send([message(2, 'carol')], NOW)), ['m2@3:1'])
})

test('a pause that is over wakes the session no more, also if its messages still wait', () => {
  const session = opened({ conversationInFlightMax: 1 })
  session.send([message(1), message(2)], NOW)
  answer(session, 'm1', Code.OVERLOADED)
  assert.deepEqual(ids(session.wake(NOW + 250)), ['m1@2:1'])
  assert.equal(session.wakeAtMs(), NOW + 20_000)
})

test('a silent connection is asked once, and is dead without an answer', () => {
  const session = opened()
  assert.equal(session.wakeAtMs(), NOW + 20_000)
  const [ping] = session.wake(NOW + 20_000)
  assert.ok(ping?.is === 'write' && ping.frame.frame.case === 'ping')
  assert.deepEqual(session.wake(NOW + 29_999), [])
  assert.deepEqual(session.wake(NOW + 30_000), [{ is: 'ended' }])
})
