/**
 * Runs the conformance suite in `proto/conformance.json`, which also documents the steps. The Rust
 * client and the native SDK run the same suite.
 */

import assert from 'node:assert/strict'
import { type TestContext, test } from 'node:test'
import suite from '../../../proto/conformance.json' with { type: 'json' }
import type { Roost } from '../src/client.js'
import { getText } from '../src/core/body.js'
import { SYSTEM_CHAT } from '../src/core/ids.js'
import { Code, type Send, Status } from '../src/gen/roost/v1/messaging_pb.js'
import { actOnChat, checkChat, toEnvelope } from './conformance_store_steps.js'
import {
  BOB,
  cursor,
  entry,
  MockServer,
  type MockSocket,
  messageRef,
  REF_BASE,
  signedUpStore,
} from './mock_server.js'

/** Maximum amount by which a send time may be ahead of the server's clock. */
const AHEAD_MAX_MS = 300_000n

const parseStatus = (arg = '') => Status[arg as keyof typeof Status]
const parseError = (arg = '') => ({
  code: Code[arg as keyof typeof Code],
  retryable: Code[arg as keyof typeof Code] >= Code.OVERLOADED,
  message: 'why',
})
const parseSeqs = (args: string[]) => args.filter((arg) => /^\d+$/.test(arg)).map(BigInt)
const parseRanges = (args: string[], name: string, base = 0n) =>
  args
    .map((arg) => arg.split(/[:-]/))
    .flatMap(([prefix, first = '', last = '']) =>
      prefix === name ? [{ first: base + BigInt(first), last: base + BigInt(last) }] : [],
    )

class ModelServer {
  /** Messages that the client has sent and no step has expected yet. */
  readonly sends: Send[] = []
  #chat = BOB
  #isConnected = true
  #readMark?: string
  /** The refs of incoming messages, by seq. */
  readonly #refs = new Map<bigint | undefined, bigint | undefined>()
  readonly #restores: { id: bigint }[] = []
  #timeMs = 9_000_000n
  #revision = 0n
  #acknowledged = { seq: 0n, revision: 0n }
  /** Last attempt of each message, by name. */
  readonly #lastAttempts = new Map<string, Send>()
  /** Last accepted position, by producer id. */
  readonly #producers = new Map<bigint, bigint>()
  /** Statuses that changed without a receipt, by message id. */
  readonly #unreported = new Map<string, Status>()

  constructor(
    private readonly server: MockServer,
    private readonly roost: Roost,
    private socket: MockSocket,
  ) {}

  async step([verb = '', ...args]: string[]): Promise<void> {
    const [name = '', arg, seq = ''] = args
    switch (verb) {
      case 'write':
        for (const text of args) await this.roost.send(this.#chat, text)
        return
      case 'expect':
        for (const [index, text] of args.entries()) await this.#expectSend(text, BigInt(index + 1))
        return
      case 'respond': {
        const { id, to, producerId, position } = this.#lastAttempt(name)
        this.#producers.set(producerId, position)
        return this.socket.emit({
          case: 'send',
          value: { id, to, status: parseStatus(arg), messageRef: messageRef(BigInt(seq)) },
        })
      }
      case 'reject':
        return this.#reject(this.#lastAttempt(name), parseError(arg))
      case 'restore':
        this.#restores.push({ id: BigInt(this.#restores.length) })
        this.#readMark = undefined
        return this.step(['disconnect'])
      case 'disconnect':
        this.#isConnected = false
        return this.socket.onerror?.()
      case 'goodbye':
        return this.socket.emit({ case: 'goodbye', value: { error: parseError(name) } })
      case 'welcome':
        this.#timeMs = parseSeqs(args)[0] ?? this.#timeMs
        this.socket = await this.server.welcome(this.#timeMs, {
          cursor: cursor(this.#acknowledged.seq),
          dedupWindowMs: 1_000_000n,
          restores: this.#restores,
        })
        this.#isConnected = true
        return
      case 'entries': {
        const own = parseRanges(args, 'own')
        const skipped = [...parseRanges(args, 'skipped'), ...own]
        return this.socket.emit({
          case: 'entries',
          value: { incarnation: 1n, entries: parseSeqs(args).map(entry), skipped, own },
        })
      }
      case 'acknowledged':
        while (this.#acknowledged.seq < BigInt(name)) await this.#serve()
        return
      case 'receipt': {
        const coverage = {
          upToSeq: parseSeqs(args).map((seq) => REF_BASE + seq)[0],
          ranges: parseRanges(args, 'exactly', REF_BASE),
          lost: parseRanges(args, 'lost', REF_BASE),
        }
        const receipt = {
          revision: ++this.#revision,
          peer: this.#chat,
          status: parseStatus(name),
          incarnation: 1n,
          ...coverage,
        }
        return this.socket.emit({ case: 'receipts', value: { receipts: [receipt] } })
      }
      case 'unreported':
        return void this.#unreported.set(this.#lastAttempt(name).id, parseStatus(arg))
      case 'missed':
        return this.socket.emit({ case: 'receipts', value: { missedUpTo: ++this.#revision } })
      default:
        return this.#storeStep(verb, args)
    }
  }

  async #storeStep(verb: string, args: string[]): Promise<void> {
    const [first = ''] = args
    if (this.#isConnected) await this.settle()
    if (verb === 'chat') this.#chat = first
    else if (verb === 'incoming' || verb === 'notice') {
      const envelope = toEnvelope(this.#chat, verb, args)
      const entries = [{ seq: BigInt(first), envelope }]
      this.#refs.set(BigInt(first), envelope.messageRef?.seq)
      this.socket.emit({ case: 'entries', value: { incarnation: 1n, entries } })
      await this.step(['acknowledged', first])
    } else if (verb === 'marked') assert.equal(this.#readMark ?? '-', args.join(' '))
    else if (['shows', 'finds', 'failures', 'unread'].includes(verb)) {
      assert.deepEqual(this.sends, [])
      await checkChat(this.roost, this.#chat, verb, args)
    } else await actOnChat(this.roost, this.#chat, verb, args)
  }

  /** Waits until all frames are stored, by sending a final receipt and awaiting its ack. */
  async settle(): Promise<void> {
    // The second round stores the responses to the first round's status queries.
    for (let round = 0; round < 2; round++) {
      await this.step(['receipt', 'READ'])
      while (this.#acknowledged.revision < this.#revision) await this.#serve()
    }
  }

  async #expectSend(word: string, positionOffset: bigint): Promise<void> {
    const [reference = '', ...excluded] = word.split('!')
    const [message = '', target] = reference.split('@')
    const [name = '', body = name] = message.split('=')
    while (this.sends.length === 0) await this.#serve()
    const send = this.sends.shift() as Send
    const previousAttempt = this.#lastAttempts.get(name) ?? send
    const latestMs = this.#timeMs + AHEAD_MAX_MS
    this.#lastAttempts.set(name, send)
    assert.equal(new TextDecoder().decode(send.body), body)
    assert.equal(send.relatesTo?.messageRef?.seq, target && REF_BASE + BigInt(target))
    assert.equal(send.position, (this.#producers.get(send.producerId) ?? 0n) + positionOffset)
    assert.equal(send.id, previousAttempt.id)
    assert.deepEqual(send.excluded, excluded)
    assert.ok(
      send.sentAtMs <= latestMs &&
        (send.sentAtMs === previousAttempt.sentAtMs || previousAttempt.sentAtMs > latestMs),
    )
  }

  #reject({ id, to, producerId, position }: Send, error: ReturnType<typeof parseError>): void {
    const expectedPosition =
      error.code === Code.POSITION_GAP ? (this.#producers.get(producerId) ?? 0n) + 1n : 0n
    if (error.code === Code.UNKNOWN_PRODUCER) this.#producers.delete(producerId)
    else if (!error.retryable && error.code !== Code.INVALID)
      this.#producers.set(producerId, position)
    this.socket.emit({
      case: 'send',
      value: { id, to, status: Status.REJECTED, error: { ...error, expectedPosition } },
    })
  }

  /** Reads one frame. Adds a message to `sends`, and responds to anything else. */
  async #serve(): Promise<void> {
    const frame = await this.socket.received.next()
    if (frame.case === 'receiptAck') this.#acknowledged.revision = frame.value.revision
    if (frame.case === 'ack') {
      this.#acknowledged.seq = frame.value.cursor?.seq ?? 0n
      this.socket.emit({ case: 'ack', value: { cursor: frame.value.cursor } })
    }
    if (frame.case === 'read') {
      const { from, upTo } = frame.value
      assert.equal(frame.value.messageRef?.seq, this.#refs.get(upTo?.seq))
      this.#readMark = `${upTo?.seq}${frame.value.isPrivate ? ' private' : ''}`
      this.socket.emit({ case: 'read', value: { from, upTo } })
    }
    if (frame.case !== 'send') return
    const { id, to, statusOf } = frame.value
    if (!statusOf) return void this.sends.push(frame.value)
    this.socket.emit({
      case: 'send',
      value: { id, to, status: this.#unreported.get(id) ?? Status.ACCEPTED, messageRef: statusOf },
    })
  }

  #lastAttempt(name: string): Send {
    return this.#lastAttempts.get(name) ?? assert.fail(`${name} was never sent`)
  }
}

async function run(test: TestContext, steps: string[]): Promise<Roost> {
  const [server, store] = [new MockServer(), await signedUpStore()]
  const roost = await server.open(test, store)
  const model = new ModelServer(server, roost, await server.welcome())
  for (const step of steps) await model.step(step.split(' '))
  await model.settle()
  assert.deepEqual([await store.read((tx) => tx.scan('outbox')), model.sends], [[], []])
  return roost
}

for (const { name, steps } of suite.storeScenarios)
  test(name, { timeout: 30_000 }, async (test) => void (await run(test, steps)))

for (const { name, steps, sent = '', received = '', hasGap = false } of suite.scenarios) {
  test(name, { timeout: 30_000 }, async (test) => {
    const roost = await run(test, steps)
    const messages = (await roost.getMessages(BOB, 100)).sort((a, b) => a.localId - b.localId)
    const statuses = messages.flatMap(({ status }) =>
      status ? [status.type === 'rejected' ? Code[status.code] : status.type.toUpperCase()] : [],
    )
    assert.equal(statuses.join(' '), sent)
    assert.equal(
      messages.flatMap(({ isOwn, content }) => (isOwn ? [] : [getText(content)])).join(' '),
      received,
    )
    assert.equal((await roost.getMessages(SYSTEM_CHAT, 100)).length, Number(hasGap))
  })
}
