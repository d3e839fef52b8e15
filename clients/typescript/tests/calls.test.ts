/**
 * The signaling of calls. `ROOST_CALL_SEEDS` sets the number of generated runs; the browser tests
 * cover the media.
 */

import assert from 'node:assert/strict'
import { type TestContext, test } from 'node:test'
import { Calls } from '../src/calls/index.js'
import { encodeBody } from '../src/core/body.js'
import { getCallEntry, toCallContent } from '../src/core/call_entry.js'
import {
  type CallKey,
  type CallState,
  RING_TIMEOUT_MS,
  type Signal,
} from '../src/core/call_state.js'
import { decodeSignal, encodeSignal, handleSignal } from '../src/core/calls.js'
import { enqueueMessage } from '../src/core/outbox.js'
import { type ChatRow, setMetadata, type WriteTransaction } from '../src/core/store.js'
import { type Envelope, Kind } from '../src/gen/roost/v1/messaging_pb.js'
import { type Device, Network, USERS } from './call_network.js'
import { BOB, entry, test as serverTest, signedUpStore } from './mock_server.js'

const { ann: ANN, bob: BOB_PHONE, carol: CAROL } = USERS
const SEEDS = Number(process.env.ROOST_CALL_SEEDS ?? 20)
const STEPS = 150

/** Returns a generator of integers below a limit (a linear congruential one). */
function randomSource(seed: number): (limit: number) => number {
  let state = Math.imul(seed, 0x9e3779b9)
  return (limit) => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0
    return Math.floor((state / 2 ** 32) * limit)
  }
}

/** Runs `fn` once per seed, with two devices for Ann, three for Bob and one for Carol. */
async function forEachSeed(fn: (network: Network, random: (n: number) => number) => Promise<void>) {
  for (let seed = 1; seed <= SEEDS; seed++) {
    const network = new Network()
    try {
      for (const user of [ANN, ANN, BOB_PHONE, BOB_PHONE, BOB_PHONE, CAROL]) await network.add(user)
      await fn(network, randomSource(seed))
    } catch (cause) {
      throw new Error(`seed ${seed} has failed`, { cause })
    } finally {
      network.close()
    }
  }
}

const signalOf = ({ kind, body }: Envelope) => (kind === Kind.DATA ? decodeSignal(body) : undefined)

const invitations = ({ log }: Network) =>
  log.filter(({ envelope }) => envelope.kind === Kind.CUSTOM)

async function entriesOf({ store }: Device, id: string) {
  const messages = await store.read((tx) => tx.scan('messages'))
  return messages.filter((it) => it.id === id).map(({ content }) => getCallEntry(content))
}

/** Checks the rules that hold at all times. */
async function checkSafety(network: Network, device: Device): Promise<void> {
  const call = await device.call()
  if (!call) return
  assert.ok((network.connections.get(call.id)?.size ?? 0) <= 1, 'two pairs have connected')
  if (call.isOutgoing) return
  const read = network.log.slice(0, device.cursor).flatMap(({ envelope }) => {
    const { id, signal } = signalOf(envelope) ?? {}
    const isCaller = envelope.from === call.chat && envelope.device === call.peerDevice
    return id === call.id && signal && isCaller ? [signal] : []
  })
  const selections = read.filter((it) => it.type === 'selection').map((it) => it.device)
  const expected = call.phase === 'paired' ? [device.account.device] : []
  assert.deepEqual(selections, expected, 'a device goes on although another was selected')
  assert.ok(!read.some(({ type }) => type === 'end'), 'a device goes on after the end')
}

/** Checks that, with all signals delivered, nothing rings or waits for a call that is decided. */
async function checkSettled(network: Network): Promise<void> {
  const calls = await Promise.all(network.devices.map((device) => device.call()))
  for (const call of calls.filter((it) => it && !it.isOutgoing && it.phase !== 'paired')) {
    const caller = calls.find((it) => it?.id === call?.id && it?.isOutgoing)
    assert.ok(caller && caller.phase !== 'paired', `${call?.id} is still ${call?.phase}`)
  }
}

const hangUp = (device: Device, call: CallKey) =>
  device.apply({ type: 'end', call, reason: 'hungUp' })

test('at most one pair connects, all ringing stops, and all devices agree on each entry', async (test) => {
  const seen: Record<string, number> = {}
  const count = (name: string) => (seen[name] = (seen[name] ?? 0) + 1)
  await forEachSeed(async (network, random) => {
    /** The devices that are offline, or whose browser is closed. */
    const away = new Set<Device>()
    for (let step = 0; step < STEPS; step++) {
      // Prefer a device that has a call.
      const pick = () => network.devices[random(network.devices.length)] as Device
      let device = pick()
      if (!(await device.call())) device = pick()
      const [call, action] = [await device.call(), random(100)]
      const others = Object.values(USERS).filter((user) => user !== device.account.user)
      if (action < 3) away.delete(device) || away.add(device)
      else if (action < 4) device.tab = undefined
      else if (action < 10) network.nowMs += random(random(5) ? 3_000 : 70_000)
      else if (action < 22) await network.settle(network.devices.filter((it) => !away.has(it)))
      else if (away.has(device)) continue
      else if (action < 34 && !call)
        await device.start(others[random(4) ? 0 : 1] ?? '', `${random(1_000)}-${step}`)
      else if (call?.phase === 'ringing' && !call.tab && action < 80)
        await (random(3) ? device.accept(call) : hangUp(device, call))
      else if (call && action < 32) await hangUp(device, call)
      else if (action < 50) await device.send(1 + random(3))
      else if (action < 65) await device.receive(1)
      else {
        await device.receive()
        await device.runTab()
        await device.send(random(3))
      }
      await checkSafety(network, device)
    }
    await network.settle()
    await checkSettled(network)
    // Every tab crashes, so only the deadlines can end the remaining calls.
    for (const device of network.devices) device.tab = undefined
    network.nowMs += RING_TIMEOUT_MS
    await network.settle()
    for (const device of network.devices) assert.equal(await device.call(), undefined)
    for (const { to, envelope } of invitations(network)) {
      const { id, from } = envelope
      const devices = network.devices.filter(({ account }) => [from, to].includes(account.user))
      const [first, ...rest] = await Promise.all(devices.map((device) => entriesOf(device, id)))
      assert.ok(first?.length === 1 && first[0]?.outcome, `${id} has ${JSON.stringify(first)}`)
      for (const entries of rest) assert.deepEqual(entries, first, id)
      const signals = network.log.map((it) => signalOf(it.envelope)).filter((it) => it?.id === id)
      const types = signals
        .map((it) => it?.signal)
        .map((it) => (it?.type === 'end' ? it.reason : it?.type))
      const isAnswered = types.includes('selection') || types.includes('superseded')
      assert.equal(first[0].outcome === 'answered', isAnswered, id)
      assert.ok(!types.includes('answer') || types.includes('offer'), 'SDP before acceptance')
      for (const type of new Set(types)) count(`${type}`)
      if (types.includes('offer') && types.includes('declined')) count('accepted and declined')
      if (types.filter((type) => type === 'offer').length > 1) count('accepted twice')
      if (network.connections.has(id)) count('connected')
    }
  })
  test.diagnostic(JSON.stringify(seen))
  const reasons = ['hungUp', 'declined', 'busy', 'unanswered', 'failed', 'superseded']
  for (const name of [...reasons, 'accepted and declined', 'accepted twice', 'connected'])
    assert.ok(seen[name], `no run had "${name}"`)
})

test('of two users who call each other, the lower id wins, unless it is canceled', async () => {
  await forEachSeed(async (network, random) => {
    const [ann, , bob] = network.devices as [Device, Device, Device]
    const [annId = '', bobId = ''] = random(2) ? ['a', 'b'] : ['b', 'a']
    const hasBobCanceled = !random(3)
    await ann.start(BOB_PHONE, annId)
    await bob.start(ANN, bobId)
    if (hasBobCanceled) {
      await bob.send()
      await hangUp(bob, { id: bobId, chat: ANN })
    }
    for (let step = 0; step < 20; step++) {
      const device = network.devices[random(5)] as Device
      await [() => device.send(1), () => device.receive(1), () => device.runTab()][random(3)]?.()
    }
    await network.settle()
    const calls = await Promise.all(network.devices.slice(0, 5).map((device) => device.call()))
    const [ringing, paired] = [`${annId} ringing`, 'a paired']
    assert.deepEqual(
      calls.map((call) => (call ? `${call.id} ${call.phase}` : '')),
      hasBobCanceled ? [ringing, '', ringing, ringing, ringing] : [paired, '', paired, '', ''],
    )
    assert.deepEqual([...network.connections.keys()], hasBobCanceled ? [] : ['a'])
  })
})

test('another call from the same user replaces only a call that is down', async (test) => {
  const [network, ann, bob] = await annAndBob(test)
  const laptop = await network.add(BOB_PHONE)
  await bob.start(ANN, 'lost')
  await network.settle()
  await ann.accept((await ann.call()) as CallState)
  await network.settle()
  await laptop.start(ANN, 'late')
  await network.settle()
  for (const device of [ann, bob]) assert.equal((await device.call())?.id, 'lost')
  network.nowMs += 15_000
  await laptop.start(ANN, 'new')
  await laptop.send()
  await network.settle([ann, laptop])
  for (const device of [ann, laptop]) assert.equal((await device.call())?.phase, 'ringing')
})

async function annAndBob(test: TestContext): Promise<[Network, Device, Device]> {
  const network = new Network()
  test.after(() => network.close())
  return [network, await network.add(ANN), await network.add(BOB_PHONE)]
}

const flag = (isSet: boolean) => ({ isSet, changedMs: 1 })
const putChat = (tx: WriteTransaction, fields: Partial<ChatRow>) =>
  tx.put('chats', { id: ANN, timestampMs: 0, ...fields })
const invitation = {
  id: 'c',
  from: ANN,
  device: 1,
  urgent: true,
  ...encodeBody(toCallContent({ isVideo: false })),
}

interface Obstacle {
  store?: (tx: WriteTransaction, bob: Device) => void
  envelope?: Partial<Envelope>
  isHistory?: boolean
}

const OBSTACLES: Record<string, Obstacle> = {
  'a stranger': { store: (tx) => tx.delete('profiles', ANN) },
  'a removed contact': {
    store(tx) {
      tx.delete('profiles', ANN)
      putChat(tx, { state: { accepted: flag(false) } })
    },
  },
  'a blocked user': {
    store: (tx) => tx.put('profiles', { id: ANN, name: '', isContact: true, isBlocked: true }),
  },
  'a muted chat': { store: (tx) => putChat(tx, { state: { muted: flag(true) } }) },
  'plaintext in an encrypted chat': {
    store(tx, bob) {
      bob.account.isEncrypted = true
      putChat(tx, { encryption: 'on' })
    },
  },
  'a late arrival': { store: (tx) => setMetadata(tx, 'clockOffsetMs', RING_TIMEOUT_MS) },
  'a late acceptance': { envelope: { sentAtMs: 1n } },
  'a send time in the future': { envelope: { acceptedMs: 1n, sentAtMs: 2n ** 50n } },
  'a resent or forwarded entry': { envelope: { urgent: false } },
  'a group': { envelope: { group: 'group.app.a' } },
  history: { isHistory: true },
}

for (const [name, obstacle] of Object.entries<Obstacle | undefined>({
  nothing: undefined,
  ...OBSTACLES,
})) {
  test(`${name} keeps an invitation from ringing`, async (test) => {
    const [network, , bob] = await annAndBob(test)
    await bob.store.write(async (tx) => obstacle?.store?.(tx, bob))
    network.accept(BOB_PHONE, { ...invitation, ...obstacle?.envelope } as object)
    await bob.receive(1, obstacle?.isHistory ? 1n : 0n)
    await bob.runTab()
    await bob.send()
    const [entry] = await entriesOf(bob, 'c')
    // A silenced call sends nothing, not even that the user is busy.
    assert.deepEqual(
      [(await bob.call())?.phase, entry?.outcome, network.log.length],
      obstacle ? [undefined, 'missed', 1] : ['ringing', undefined, 2],
    )
  })
}

test('a call whose caller has vanished stops ringing, and is missed', async (test) => {
  const [network, , bob] = await annAndBob(test)
  network.accept(BOB_PHONE, invitation)
  await network.settle()
  network.nowMs += RING_TIMEOUT_MS
  await bob.runTab()
  assert.deepEqual(
    [await bob.call(), (await entriesOf(bob, 'c'))[0]?.outcome],
    [undefined, 'missed'],
  )
})

test('an encrypted call takes only encrypted offers, from approved devices', async (test) => {
  const [network, , bob] = await annAndBob(test)
  bob.account.isEncrypted = true
  await bob.store.write(async (tx) => putChat(tx, { encryption: 'on' }))
  await bob.start(ANN, 'c')
  const body = encodeSignal('c', { type: 'offer', sdp: '', round: 1 })
  for (const [encryption, isEncrypted, phase] of [
    ['on', false, 'invited'],
    ['newKey', true, 'invited'],
    ['downgraded', false, 'invited'],
    ['off', false, 'invited'],
    ['on', true, 'paired'],
  ] as const) {
    await bob.store.write(async (tx) => {
      putChat(tx, { encryption })
      const envelope = { from: ANN, device: 1, body } as Envelope
      await handleSignal(tx, bob.account, ANN, envelope, isEncrypted, network.nowMs)
    })
    assert.equal((await bob.call())?.phase, phase, encryption)
  }
})

test('a caller cannot connect a device whose user has not accepted', async (test) => {
  const [network, , bob] = await annAndBob(test)
  network.accept(BOB_PHONE, invitation)
  const signals: Signal[] = [
    { type: 'offer', sdp: '', round: 1 },
    { type: 'answer', sdp: '', round: 1 },
    { type: 'candidates', candidates: [''] },
    { type: 'selection', device: 1 },
  ]
  for (const signal of signals) {
    await bob.receive()
    assert.deepEqual((await bob.call())?.received, [])
    const body = encodeSignal('c', signal)
    network.accept(BOB_PHONE, { ...invitation, id: 'call-1', kind: Kind.DATA, body })
  }
  await bob.receive()
  assert.equal(await bob.call(), undefined)
})

test('a call overtakes uploads, and what was not sent in time does not ring or reveal', async (test) => {
  const [network, ann] = await annAndBob(test)
  const file = { type: 'file', bytes: new Uint8Array(1), mimeType: '' } as const
  await ann.store.write((tx) =>
    enqueueMessage(tx, ann.account, BOB_PHONE, file, 'f', network.nowMs),
  )
  const sent = () =>
    network.log.splice(0).map(({ envelope }) => signalOf(envelope)?.signal.type ?? envelope.urgent)
  const call = (id: string) => ({ id, chat: BOB_PHONE })
  await ann.start(BOB_PHONE, 'canceled')
  await hangUp(ann, call('canceled'))
  await ann.start(BOB_PHONE, 'live')
  await ann.send()
  assert.deepEqual(sent(), [false, 'end', true])
  await ann.apply({
    type: 'send',
    call: call('live'),
    signal: { type: 'candidates', candidates: [] },
  })
  await hangUp(ann, call('live'))
  await ann.start(BOB_PHONE, 'crashed')
  network.nowMs += RING_TIMEOUT_MS
  await ann.send()
  assert.deepEqual(sent(), ['end', false])
})

serverTest('a device rings only once it has read its queue to the end', async (test, server) => {
  const roost = await server.open(test, await signedUpStore())
  const calls = new Calls(roost)
  const rings: unknown[] = []
  const rung = new Promise<void>((resolve) =>
    calls.subscribe(() => rings.push(calls.current?.id) && resolve()),
  )
  const nowMs = BigInt(Date.now())
  const socket = await server.welcome(nowMs, { lastSeq: 4n, bodyBytesMax: 100 })
  const end = encodeSignal('over', { type: 'end', reason: 'hungUp', durationMs: 0 })
  const envelopes = [{ id: 'over' }, { id: 'call-1', kind: Kind.DATA, body: end }, { id: 'live' }]
  for (const [index, fields] of envelopes.entries()) {
    const { seq, envelope } = entry(BigInt(index + 1))
    const times = { sentAtMs: nowMs, acceptedMs: nowMs }
    const entries = [
      { seq, envelope: { ...envelope, ...invitation, from: BOB, ...times, ...fields } },
    ]
    socket.emit({ case: 'entries', value: { incarnation: 1n, entries } })
    assert.equal((await socket.received.next()).case, 'ack')
    // Anything that `Calls` has started to store is stored after these.
    for (let round = 0; round < 3; round++) await roost.pendingCount()
  }
  assert.deepEqual([rings, socket.received.items], [[], []])
  const skipped = [{ first: 4n, last: 4n }]
  socket.emit({ case: 'entries', value: { incarnation: 1n, skipped, own: skipped } })
  await rung
  assert.deepEqual(rings, ['live'])
})
