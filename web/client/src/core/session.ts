/**
 * One connection of this device, without any I/O: frames and points in time go in, effects come out.
 *
 * It keeps the order of each conversation, and repeats what has no final answer, under the same ids. docs/PROTOCOL.md has the
 * rules for sending. Each connection opens new chains, which is always safe. Times are milliseconds since the Unix epoch, by
 * the clock of this device.
 */

import { create } from '@bufbuild/protobuf'
import {
  AckSchema,
  type ClientFrame,
  ClientFrameSchema,
  Code,
  type Cursor as WireCursor,
  CursorSchema,
  type Entries,
  type Epoch,
  type Goodbye,
  type Kind,
  type Receipts,
  type Reference,
  type SendAnswer,
  SendAnswerSchema,
  type ServerFrame,
  type Signal,
  Status,
  type Welcome,
} from '../gen/roost/v1/messaging_pb.js'

/** A place in a queue, or in a group. */
export interface Cursor {
  incarnation: number
  seq: number
}

/** A message on its way to the server. */
export interface Outgoing {
  /** Its key in the store. It rises within each conversation. */
  order: number
  id: string
  to: string
  kind: Kind
  body: Uint8Array
  about?: Reference
  /** When the message was first sent, by the server's clock. It stays the same for every repetition, unless it is in the future. */
  sentAtMs?: number
  /** The place of a message that was accepted before. This is only a question for its status. */
  statusOf?: Cursor
  /** The server had accepted this message before it was restored from a backup. */
  isRepeated?: boolean
  /** For a repeated message to a group: the last removal of a member before it was first accepted. */
  lastRemoval?: Cursor
}

/** The device that opens the session, and what it has stored. */
export interface Login {
  user: string
  device: number
  key: Uint8Array
  cursor?: Cursor
  /** The last seq before each jump of the cursor, newest first. */
  beforeJumps?: number[]
  /** The epoch of this client's first session. */
  epoch?: Epoch
}

/** What the owner of the session must do. */
export type Effect =
  | { is: 'write'; frame: ClientFrame }
  /** Store the sending times of these messages, and then call `stamped`. */
  | { is: 'stamp'; to: string; messages: Outgoing[] }
  | { is: 'opened'; welcome: Welcome }
  | { is: 'answered'; message: Outgoing; answer: SendAnswer }
  /** Store these entries, and then call `acknowledge`. */
  | { is: 'entries'; entries: Entries }
  | { is: 'acknowledged'; cursor: Cursor }
  /** Store these receipts, and then call `acknowledgeReceipts`. */
  | { is: 'receipts'; receipts: Receipts }
  /** The final answer to a read mark. */
  | { is: 'read'; from: string; upTo: Cursor }
  | { is: 'signal'; signal: Signal }
  /** The session is over. Without a goodbye, the connection is dead, or a new session mends something. */
  | { is: 'ended'; goodbye?: Goodbye }

/** Bytes on their way to this device. A slow network must bring them in less than the 30 s after which the server ends the session. */
const WINDOW_BYTES = 128n * 1024n
/** A connection is checked when nothing has come for this long. */
const SILENCE_MS = 20_000
/** A connection that does not answer a ping within this time is dead. */
const PONG_WITHIN_MS = 10_000
/** First and longest pause before refused messages are sent again. */
const PAUSE_MS = { first: 250, longest: 30_000 }

/** A sending time that is further ahead of the server's clock was taken from a wrong clock, and is lowered. */
const AHEAD_MAX_MS = 60_000

/** The messages to one recipient. */
class Lane {
  waiting: Outgoing[] = []
  inFlight: Outgoing[] = []
  position = 1
  /** A message was refused for now. The server then refuses all that follow, so nothing is sent until their answers are here. */
  isStopped = false
  /** The sending times of some messages are being stored. The messages behind them wait. */
  isStamping = false
  resumesAtMs = 0
  refusals = 0

  constructor(public chain: bigint) {}

  add(message: Outgoing): void {
    this.waiting.splice(this.waiting.findLastIndex((other) => other.order < message.order) + 1, 0, message)
  }
}

export class Session {
  readonly #lanes = new Map<string, Lane>()
  readonly #login: Login
  readonly #random: () => bigint
  #welcome?: { welcome: Welcome; atMs: number }
  #inFlight = 0
  #heardAtMs: number
  #pingedAtMs?: number

  /** `random` gives numbers of 63 random bits. */
  constructor(login: Login, random: () => bigint, nowMs: number) {
    this.#login = login
    this.#random = random
    this.#heardAtMs = nowMs
  }

  /** The first frame of the session. */
  hello(): Effect {
    const { user, device, key, cursor, beforeJumps = [], epoch } = this.#login
    const receivedSeqs = cursor ? [cursor.seq, ...beforeJumps].map(BigInt) : []
    return write({
      case: 'hello',
      value: {
        user,
        device,
        key,
        client: 'roost-web',
        attach: { cursor: cursor && toWire(cursor), receivedSeqs, client: epoch, onFirstFrame: true, windowBytes: WINDOW_BYTES },
      },
    })
  }

  /** Adds messages. They are sent as soon as the server takes them. */
  send(messages: Outgoing[], nowMs: number): Effect[] {
    for (const message of messages) this.#lane(message.to).add(message)
    return this.#next(nowMs)
  }

  /** The sending times of these messages to one recipient are stored. Messages that were deleted meanwhile are missing. */
  stamped(to: string, messages: Outgoing[], nowMs: number): Effect[] {
    this.#lane(to).isStamping = false
    return this.send(messages, nowMs)
  }

  /** Everything up to here is stored. */
  acknowledge(cursor: Cursor): Effect {
    return write({ case: 'ack', value: create(AckSchema, { cursor: toWire(cursor) }) })
  }

  acknowledgeReceipts(revision: bigint): Effect {
    return write({ case: 'receiptAck', value: { revision } })
  }

  /** The conversation with `from` is read up to a message that this device has acknowledged. */
  markRead(from: string, upTo: Cursor, place?: Cursor): Effect {
    return write({ case: 'read', value: { from, upTo: toWire(upTo), place: place && toWire(place) } })
  }

  typing(to: string, isTyping: boolean): Effect {
    return write({ case: 'signal', value: { to, signal: { case: 'typing', value: isTyping } } })
  }

  /** Tells the contacts who may see it whether this person is there, or asks one person for the same. */
  present(isOnline: boolean, to = ''): Effect {
    return write({
      case: 'signal',
      value: { to, signal: { case: 'presence', value: { online: isOnline } } },
    })
  }

  receive({ frame }: ServerFrame, nowMs: number): Effect[] {
    this.#heardAtMs = nowMs
    this.#pingedAtMs = undefined
    switch (frame.case) {
      case 'welcome':
        return this.#open(frame.value, nowMs)
      case 'answer':
        return this.#answer(frame.value, nowMs)
      case 'entries':
        return [{ is: 'entries', entries: frame.value }]
      case 'receipts':
        return [{ is: 'receipts', receipts: frame.value }]
      case 'ack':
        // The hello of the next session repeats a refused acknowledgement.
        if (frame.value.error || !frame.value.cursor) return [{ is: 'ended' }]
        return [{ is: 'acknowledged', cursor: fromWire(frame.value.cursor) }]
      case 'read': {
        const { from, upTo, error } = frame.value
        // A mark that is refused for now is repeated with the next mark of its chat, or in the next session.
        return upTo && !error?.retryable ? [{ is: 'read', from, upTo: fromWire(upTo) }] : []
      }
      case 'signal':
        return [{ is: 'signal', signal: frame.value }]
      case 'goodbye':
        return [{ is: 'ended', goodbye: frame.value }]
      case 'pong':
      case 'watching':
      // A newer server may send frames that this client does not know.
      case undefined:
        return []
    }
  }

  /** The server's clock, once the session is open. The clock of the device may be set back. */
  serverTimeMs(nowMs: number): number {
    return this.#welcome ? Number(this.#welcome.welcome.serverTimeMs) + Math.max(0, nowMs - this.#welcome.atMs) : nowMs
  }

  /** Asks the server for a sign of life. */
  ping(nowMs: number): Effect {
    this.#pingedAtMs ??= nowMs
    return write({ case: 'ping', value: { nonce: 1n } })
  }

  /** To be called at `wakeAtMs`. */
  wake(nowMs: number): Effect[] {
    if (this.#pingedAtMs !== undefined && nowMs >= this.#pingedAtMs + PONG_WITHIN_MS) {
      return [{ is: 'ended' }]
    }
    const effects = this.#next(nowMs)
    if (this.#pingedAtMs === undefined && nowMs >= this.#heardAtMs + SILENCE_MS) effects.push(this.ping(nowMs))
    return effects
  }

  wakeAtMs(): number {
    const due =
      this.#pingedAtMs === undefined
        ? this.#heardAtMs + SILENCE_MS
        : this.#pingedAtMs + PONG_WITHIN_MS
    const paused = [...this.#lanes.values()].filter(
      (lane) => lane.waiting.length > 0 && !lane.isStopped && lane.resumesAtMs > 0,
    )
    return Math.min(due, ...paused.map((lane) => lane.resumesAtMs))
  }

  #open(welcome: Welcome, nowMs: number): Effect[] {
    this.#welcome = { welcome, atMs: nowMs }
    // The server attaches the session only when it has heard that this client has the welcome.
    const heard = write({ case: 'ping', value: { nonce: 0n } })
    return [heard, { is: 'opened', welcome }, ...this.#next(nowMs)]
  }

  #answer(answer: SendAnswer, nowMs: number): Effect[] {
    const lane = this.#lanes.get(answer.to)
    const at = lane?.inFlight.findIndex((message) => message.id === answer.id) ?? -1
    const message = lane?.inFlight[at]
    if (!lane || !message) return []
    // The next session measures the server's clock again.
    if (answer.error?.code === Code.CLOCK_AHEAD) return [{ is: 'ended' }]
    lane.inFlight.splice(at, 1)
    this.#inFlight -= 1
    const effects: Effect[] = []
    if (answer.status === Status.REFUSED && answer.error?.retryable) {
      this.#stop(lane, answer, message, nowMs)
    } else {
      lane.refusals = 0
      effects.push({ is: 'answered', message, answer })
    }
    if (lane.isStopped && lane.inFlight.length === 0) {
      lane.isStopped = false
      lane.chain = this.#random()
      lane.position = 1
    }
    return [...effects, ...this.#next(nowMs)]
  }

  /** Keeps a refused message for another attempt. */
  #stop(lane: Lane, { error }: SendAnswer, message: Outgoing, nowMs: number): void {
    if (!lane.isStopped) {
      lane.isStopped = true
      const pause = Math.min(PAUSE_MS.first * 2 ** lane.refusals, PAUSE_MS.longest)
      lane.refusals += 1
      lane.resumesAtMs = nowMs + Math.max(pause, Number(error?.retryAfterMs ?? 0n))
    }
    lane.add(message)
  }

  /** Sends what may be sent now. */
  #next(nowMs: number): Effect[] {
    if (!this.#welcome) return []
    const { welcome } = this.#welcome
    const serverTimeMs = this.serverTimeMs(nowMs)
    return [...this.#lanes.values()].flatMap((lane) => {
      if (nowMs >= lane.resumesAtMs) lane.resumesAtMs = 0
      return lane.isStopped || lane.isStamping || lane.resumesAtMs > 0 ? [] : this.#drain(lane, welcome, serverTimeMs)
    })
  }

  #drain(lane: Lane, { inFlightMax, conversationInFlightMax, bodyBytesMax }: Welcome, serverTimeMs: number): Effect[] {
    const laneMax = conversationInFlightMax || inFlightMax
    const isStamped = ({ sentAtMs = Infinity }: Outgoing): boolean => sentAtMs <= serverTimeMs + AHEAD_MAX_MS
    const effects: Effect[] = []
    while (this.#inFlight < inFlightMax && lane.inFlight.length < laneMax) {
      const message = lane.waiting[0]
      if (!message) break
      if (!isStamped(message)) {
        lane.isStamping = true
        const messages = lane.waiting.splice(0, laneMax).map((each) => (isStamped(each) ? each : { ...each, sentAtMs: serverTimeMs }))
        return [...effects, { is: 'stamp', to: message.to, messages }]
      }
      lane.waiting.shift()
      effects.push(message.body.length > bodyBytesMax ? tooLarge(message) : this.#write(lane, message))
    }
    return effects
  }

  #write(lane: Lane, message: Outgoing): Effect {
    const { id, to, kind, body, about, sentAtMs = 0, statusOf } = message
    lane.inFlight.push(message)
    this.#inFlight += 1
    if (statusOf) return write({ case: 'send', value: { id, to, statusOf: toWire(statusOf) } })
    const position = BigInt(lane.position++)
    const lastRemoval = message.lastRemoval && toWire(message.lastRemoval)
    return write({ case: 'send', value: { id, to, kind, body, about, lastRemoval, chain: lane.chain, position, sentAtMs: BigInt(sentAtMs) } })
  }

  #lane(to: string): Lane {
    const lane = this.#lanes.get(to) ?? new Lane(this.#random())
    this.#lanes.set(to, lane)
    return lane
  }
}

export function fromWire({ incarnation, seq }: WireCursor): Cursor {
  return { incarnation: Number(incarnation), seq: Number(seq) }
}

/** Whether a place is at or before a mark. */
export function covers(mark: Cursor, place: Cursor): boolean {
  return mark.incarnation === place.incarnation ? mark.seq >= place.seq : mark.incarnation > place.incarnation
}

export function toWire({ incarnation, seq }: Cursor): WireCursor {
  return create(CursorSchema, { incarnation: BigInt(incarnation), seq: BigInt(seq) })
}

/** A frame that is much too large would end this session, and each later one. */
function tooLarge(message: Outgoing): Effect {
  const answer = create(SendAnswerSchema, { id: message.id, to: message.to, status: Status.REFUSED, error: { code: Code.TOO_LARGE } })
  return { is: 'answered', message, answer }
}

type FrameInit = NonNullable<Parameters<typeof create<typeof ClientFrameSchema>>[1]>['frame']

function write(frame: FrameInit): Effect {
  return { is: 'write', frame: create(ClientFrameSchema, { frame }) }
}
