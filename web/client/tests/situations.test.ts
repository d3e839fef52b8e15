/** The table of situations in `proto/conformance.json`, which also explains the steps. The Rust client plays it, too. */

import assert from 'node:assert/strict'
import { test } from 'node:test'
import table from '../../../proto/conformance.json' with { type: 'json' }
import type { Roost } from '../src/client.js'
import { textOf } from '../src/core/body.js'
import { ROOST_CHAT } from '../src/core/store.js'
import { Code, type Send, Status } from '../src/gen/roost/v1/messaging_pb.js'
import { BOB, entry, place, Server, signedUp, type Socket } from './server.js'

/** How far a sending time may be ahead of the server's clock. */
const AHEAD_MAX_MS = 300_000n

const statusOf = (word = '') => Status[word as keyof typeof Status]
const errorOf = (word = '') => ({ code: Code[word as keyof typeof Code], retryable: Code[word as keyof typeof Code] >= Code.OVERLOADED })
const seqs = (words: string[]) => words.filter((word) => /^\d+$/.test(word)).map(BigInt)
const ranges = (words: string[], name: string) =>
  words.map((word) => word.split(/[:-]/)).flatMap(([is, first = '', last = '']) => (is === name ? [{ first: BigInt(first), last: BigInt(last) }] : []))

class Model {
  #timeMs = 9_000_000n
  #revision = 0n
  #acknowledged = { seq: 0n, revision: 0n }
  /** The last attempt of each message, by its name. */
  readonly #heard = new Map<string, Send>()
  /** The last position that each chain has taken. */
  readonly #chains = new Map<bigint, bigint>()
  readonly #untold = new Map<string, Status>()

  constructor(
    private readonly server: Server,
    private readonly roost: Roost,
    private socket: Socket,
  ) {}

  async step([verb, ...words]: string[]): Promise<void> {
    const [name = '', word, seq = ''] = words
    switch (verb) {
      case 'write':
        for (const text of words) await this.roost.send(BOB, text)
        return
      case 'hear':
        for (const [ahead, text] of words.entries()) await this.#hear(text, BigInt(ahead + 1))
        return
      case 'answer': {
        const { id, to, chain, position } = this.#last(name)
        this.#chains.set(chain, position)
        return this.socket.say({ case: 'answer', value: { id, to, status: statusOf(word), place: place(BigInt(seq)) } })
      }
      case 'refuse':
        return this.#refuse(this.#last(name), errorOf(word))
      case 'cut':
        return this.socket.onerror?.()
      case 'goodbye':
        return this.socket.say({ case: 'goodbye', value: { error: errorOf(name) } })
      case 'welcome':
        this.#timeMs = seqs(words)[0] ?? this.#timeMs
        this.socket = await this.server.welcome(this.#timeMs)
        return
      case 'entries': {
        const own = ranges(words, 'own')
        const skipped = [...ranges(words, 'skipped'), ...own]
        return this.socket.say({ case: 'entries', value: { incarnation: 1n, entries: seqs(words).map(entry), skipped, own } })
      }
      case 'acknowledged':
        while (this.#acknowledged.seq < BigInt(name)) assert.equal(await this.#serve(), undefined)
        return
      case 'receipt': {
        const covers = { upToSeq: seqs(words)[0], exactly: ranges(words, 'exactly'), lost: ranges(words, 'lost') }
        const receipt = { revision: ++this.#revision, peer: BOB, status: statusOf(name), incarnation: 1n, ...covers }
        return this.socket.say({ case: 'receipts', value: { receipts: [receipt] } })
      }
      case 'untold':
        return void this.#untold.set(this.#last(name).id, statusOf(word))
      case 'missed':
        return this.socket.say({ case: 'receipts', value: { missedUpTo: ++this.#revision } })
      default:
        assert.fail(`an unknown step: ${verb}`)
    }
  }

  /** Frames are stored in order, so all of them are stored when a last receipt is acknowledged. */
  async settle(): Promise<void> {
    await this.step(['receipt', 'READ'])
    while (this.#acknowledged.revision < this.#revision) assert.equal(await this.#serve(), undefined)
  }

  async #hear(name: string, ahead: bigint): Promise<void> {
    let send: Send | undefined
    while (!send) send = await this.#serve()
    const before = this.#heard.get(name) ?? send
    const latestMs = this.#timeMs + AHEAD_MAX_MS
    this.#heard.set(name, send)
    assert.equal(new TextDecoder().decode(send.body), name)
    assert.equal(send.position, (this.#chains.get(send.chain) ?? 0n) + ahead)
    assert.equal(send.id, before.id)
    assert.ok(send.sentAtMs <= latestMs && (send.sentAtMs === before.sentAtMs || before.sentAtMs > latestMs))
  }

  #refuse({ id, to, chain, position }: Send, error: ReturnType<typeof errorOf>): void {
    const expectedPosition = error.code === Code.POSITION_GAP ? (this.#chains.get(chain) ?? 0n) + 1n : 0n
    if (error.code === Code.UNKNOWN_CHAIN) this.#chains.delete(chain)
    else if (!error.retryable && error.code !== Code.INVALID) this.#chains.set(chain, position)
    this.socket.say({ case: 'answer', value: { id, to, status: Status.REFUSED, error: { ...error, expectedPosition } } })
  }

  /** Reads one frame. Acknowledgements and questions are answered, and a message is returned. */
  async #serve(): Promise<Send | undefined> {
    const frame = await this.socket.heard.next()
    if (frame.case === 'receiptAck') this.#acknowledged.revision = frame.value.revision
    if (frame.case === 'ack') {
      this.#acknowledged.seq = frame.value.cursor?.seq ?? 0n
      this.socket.say({ case: 'ack', value: { cursor: frame.value.cursor } })
    }
    if (frame.case !== 'send') return undefined
    const { id, to, statusOf } = frame.value
    if (!statusOf) return frame.value
    this.socket.say({ case: 'answer', value: { id, to, status: this.#untold.get(id) ?? Status.ACCEPTED, place: statusOf } })
    return undefined
  }

  #last(name: string): Send {
    return this.#heard.get(name) ?? assert.fail(`${name} was not heard`)
  }
}

for (const { name, steps, sent = '', received = '', hasGap = false } of table.situations) {
  test(name, { timeout: 30_000 }, async (test) => {
    const server = new Server()
    const roost = await server.open(test, await signedUp())
    const model = new Model(server, roost, await server.welcome())
    for (const step of steps) await model.step(step.split(' '))
    // The second round stores the answers to the questions of the first.
    await model.settle()
    await model.settle()
    const messages = await roost.messages(BOB, 100)
    const ticks = messages.flatMap(({ sent }) => (sent ? [sent.is === 'refused' ? Code[sent.code] : sent.is.toUpperCase()] : []))
    assert.equal(ticks.join(' '), sent)
    assert.equal(messages.flatMap(({ isMine, content }) => (isMine ? [] : [textOf(content)])).join(' '), received)
    assert.equal((await roost.messages(ROOST_CHAT, 100)).length, Number(hasGap))
    assert.equal(await roost.waiting(), 0)
  })
}
