/**
 * Sans-I/O state machine for one connection: frames and timestamps go in, effects come out.
 *
 * It preserves the order within each conversation, and retries each message with the same id until
 * it gets a final response. See docs/PROTOCOL.md for the sending rules. Every connection uses new
 * producer ids, which is always safe. Times are milliseconds since the Unix epoch on the device's
 * clock.
 */

import { create } from '@bufbuild/protobuf'
import {
  AckSchema,
  type ClientFrame,
  ClientFrameSchema,
  Code,
  CursorSchema,
  type Entries,
  type EphemeralEvent,
  type Epoch,
  type Goodbye,
  type Kind,
  type Receipts,
  type Reference,
  type SendResponse,
  SendResponseSchema,
  type ServerFrame,
  Status,
  type Welcome,
  type Cursor as WireCursor,
} from '../gen/roost/v1/messaging_pb.js'

/** A position in a user's queue or in a group. */
export interface Cursor {
  incarnation: number
  seq: number
}

/** A message to be sent to the server. */
export interface OutgoingMessage {
  /** Key in the store. Increases within each conversation. */
  sortKey: number
  id: string
  to: string
  kind: Kind
  body: Uint8Array
  relatesTo?: Reference
  /**
   * Time of the first attempt, on the server's clock. Retries keep it, unless it is in the future.
   */
  sentAtMs?: number
  /** Ref of an already accepted message. If set, this is only a status query. */
  statusOf?: Cursor
  /**
   * Whether this message is being resent because the server was restored from a backup after
   * accepting it.
   */
  isResend?: boolean
  /** For a resent group message: the last member removal before it was first accepted. */
  lastRemoval?: Cursor
}

/** Credentials and stored state of the device that opens the session. */
export interface SessionParams {
  user: string
  device: number
  key: Uint8Array
  cursor?: Cursor
  /** The last seq before each jump of the cursor, newest first. */
  seqsBeforeJumps?: number[]
  /** The epoch of this client's first session. */
  epoch?: Epoch
}

/** An action for the session's caller to perform. */
export type Effect =
  | { type: 'write'; frame: ClientFrame }
  /** Store the send times of these messages, then call `stamped`. */
  | { type: 'stamp'; to: string; messages: OutgoingMessage[] }
  | { type: 'opened'; welcome: Welcome }
  | { type: 'response'; message: OutgoingMessage; response: SendResponse }
  /** Store these entries, then call `acknowledge`. */
  | { type: 'entries'; entries: Entries }
  | { type: 'acknowledged'; cursor: Cursor }
  /** Store these receipts, then call `acknowledgeReceipts`. */
  | { type: 'receipts'; receipts: Receipts }
  /** The final response to a read mark. */
  | { type: 'read'; from: string; upTo: Cursor }
  | { type: 'ephemeral'; event: EphemeralEvent }
  /**
   * The session is over. If `goodbye` is unset, either the connection is dead or the client needs a
   * new session to recover from an error.
   */
  | { type: 'ended'; goodbye?: Goodbye }

/**
 * Flow control window. It must be small enough for a slow network to deliver within 30 s, after
 * which the server closes the session.
 */
const WINDOW_BYTES = 128n * 1024n
/** The server is pinged after this long without a frame. */
const IDLE_PING_MS = 20_000
/** The connection is considered dead if a ping gets no response within this time. */
const PONG_TIMEOUT_MS = 10_000
/** Initial and maximum backoff before rejected messages are retried. */
const BACKOFF_MS = { first: 250, max: 30_000 }

/**
 * A send time that is further ahead of the server's clock than this is assumed to come from an
 * incorrect clock and is reset.
 */
const CLOCK_AHEAD_MAX_MS = 60_000

/** Send queue for one recipient. */
class Lane {
  queued: OutgoingMessage[] = []
  inFlight: OutgoingMessage[] = []
  position = 1
  /**
   * Set after a retryable rejection. The server then rejects all following messages, so nothing is
   * sent until their responses have arrived.
   */
  isPaused = false
  /** Set while send times are being stored. Later messages wait. */
  isStamping = false
  resumesAtMs = 0
  rejections = 0

  constructor(public producerId: bigint) {}

  add(message: OutgoingMessage): void {
    this.queued.splice(
      this.queued.findLastIndex((other) => other.sortKey < message.sortKey) + 1,
      0,
      message,
    )
  }
}

export class Session {
  readonly #lanes = new Map<string, Lane>()
  readonly #params: SessionParams
  readonly #random: () => bigint
  #welcome?: { welcome: Welcome; receivedAtMs: number }
  #inFlight = 0
  #lastReceivedAtMs: number
  #pingedAtMs?: number

  /** `random` must return 63 random bits. */
  constructor(params: SessionParams, random: () => bigint, nowMs: number) {
    this.#params = params
    this.#random = random
    this.#lastReceivedAtMs = nowMs
  }

  /** Returns the first frame of the session. */
  hello(): Effect {
    const { user, device, key, cursor, seqsBeforeJumps = [], epoch } = this.#params
    const receivedSeqs = cursor ? [cursor.seq, ...seqsBeforeJumps].map(BigInt) : []
    return write({
      case: 'hello',
      value: {
        user,
        device,
        key,
        client: 'roost-web',
        attach: {
          cursor: cursor && toWire(cursor),
          receivedSeqs,
          client: epoch,
          onFirstFrame: true,
          windowBytes: WINDOW_BYTES,
        },
      },
    })
  }

  /** Queues messages. They are sent as soon as the server's in-flight limits allow. */
  send(messages: OutgoingMessage[], nowMs: number): Effect[] {
    for (const message of messages) this.#lane(message.to).add(message)
    return this.#flush(nowMs)
  }

  /**
   * Resumes sending to `to` once the send times are stored. `messages` omits any that were deleted
   * in the meantime.
   */
  stamped(to: string, messages: OutgoingMessage[], nowMs: number): Effect[] {
    this.#lane(to).isStamping = false
    return this.send(messages, nowMs)
  }

  /** Acknowledges that everything up to `cursor` is stored. */
  acknowledge(cursor: Cursor): Effect {
    return write({ case: 'ack', value: create(AckSchema, { cursor: toWire(cursor) }) })
  }

  acknowledgeReceipts(revision: bigint): Effect {
    return write({ case: 'receiptAck', value: { revision } })
  }

  /**
   * Marks the conversation with `from` as read up to a message that this device has acknowledged.
   */
  markRead(from: string, upTo: Cursor, messageRef?: Cursor): Effect {
    return write({
      case: 'read',
      value: { from, upTo: toWire(upTo), messageRef: messageRef && toWire(messageRef) },
    })
  }

  typing(to: string, isTyping: boolean): Effect {
    return write({ case: 'ephemeral', value: { to, event: { case: 'typing', value: isTyping } } })
  }

  /** Publishes presence to subscribed contacts or, with `to`, requests that user's presence. */
  presence(isOnline: boolean, to = ''): Effect {
    return write({
      case: 'ephemeral',
      value: { to, event: { case: 'presence', value: { online: isOnline } } },
    })
  }

  receive({ frame }: ServerFrame, nowMs: number): Effect[] {
    this.#lastReceivedAtMs = nowMs
    this.#pingedAtMs = undefined
    switch (frame.case) {
      case 'welcome':
        return this.#handleWelcome(frame.value, nowMs)
      case 'send':
        return this.#handleSendResponse(frame.value, nowMs)
      case 'entries':
        return [{ type: 'entries', entries: frame.value }]
      case 'receipts':
        return [{ type: 'receipts', receipts: frame.value }]
      case 'ack':
        // If the acknowledgement was rejected, reconnect: the next hello sends the cursor again.
        if (frame.value.error || !frame.value.cursor) return [{ type: 'ended' }]
        return [{ type: 'acknowledged', cursor: fromWire(frame.value.cursor) }]
      case 'read': {
        const { from, upTo, error } = frame.value
        // After a retryable rejection, the mark is resent with the chat's next mark or in the next
        // session.
        return upTo && !error?.retryable ? [{ type: 'read', from, upTo: fromWire(upTo) }] : []
      }
      case 'ephemeral':
        return [{ type: 'ephemeral', event: frame.value }]
      case 'goodbye':
        return [{ type: 'ended', goodbye: frame.value }]
      case 'pong':
      case 'watching':
      // A newer server may send frames that this client does not know.
      case undefined:
        return []
    }
  }

  /**
   * Estimates the server's time once the session is open. The device's clock may jump backwards.
   */
  serverTimeMs(nowMs: number): number {
    return this.#welcome
      ? Number(this.#welcome.welcome.serverTimeMs) + Math.max(0, nowMs - this.#welcome.receivedAtMs)
      : nowMs
  }

  /** Checks that the connection is alive. */
  ping(nowMs: number): Effect {
    this.#pingedAtMs ??= nowMs
    return write({ case: 'ping', value: { nonce: 1n } })
  }

  /** Call this at `nextTimerAtMs`. */
  handleTimer(nowMs: number): Effect[] {
    if (this.#pingedAtMs !== undefined && nowMs >= this.#pingedAtMs + PONG_TIMEOUT_MS) {
      return [{ type: 'ended' }]
    }
    const effects = this.#flush(nowMs)
    if (this.#pingedAtMs === undefined && nowMs >= this.#lastReceivedAtMs + IDLE_PING_MS)
      effects.push(this.ping(nowMs))
    return effects
  }

  nextTimerAtMs(): number {
    const due =
      this.#pingedAtMs === undefined
        ? this.#lastReceivedAtMs + IDLE_PING_MS
        : this.#pingedAtMs + PONG_TIMEOUT_MS
    const paused = [...this.#lanes.values()].filter(
      (lane) => lane.queued.length > 0 && !lane.isPaused && lane.resumesAtMs > 0,
    )
    return Math.min(due, ...paused.map((lane) => lane.resumesAtMs))
  }

  #handleWelcome(welcome: Welcome, nowMs: number): Effect[] {
    this.#welcome = { welcome, receivedAtMs: nowMs }
    // The server attaches the session only after a frame confirms that the welcome arrived.
    const confirmation = write({ case: 'ping', value: { nonce: 0n } })
    return [confirmation, { type: 'opened', welcome }, ...this.#flush(nowMs)]
  }

  #handleSendResponse(response: SendResponse, nowMs: number): Effect[] {
    const lane = this.#lanes.get(response.to)
    const index = lane?.inFlight.findIndex((message) => message.id === response.id) ?? -1
    const message = lane?.inFlight[index]
    if (!lane || !message) return []
    // Reconnect to get a fresh reading of the server's clock.
    if (response.error?.code === Code.CLOCK_AHEAD) return [{ type: 'ended' }]
    lane.inFlight.splice(index, 1)
    this.#inFlight -= 1
    const effects: Effect[] = []
    if (response.status === Status.REJECTED && response.error?.retryable) {
      this.#requeue(lane, response, message, nowMs)
    } else {
      lane.rejections = 0
      effects.push({ type: 'response', message, response })
    }
    if (lane.isPaused && lane.inFlight.length === 0) {
      lane.isPaused = false
      lane.producerId = this.#random()
      lane.position = 1
    }
    return [...effects, ...this.#flush(nowMs)]
  }

  /** Requeues a rejected message and pauses its lane. */
  #requeue(lane: Lane, { error }: SendResponse, message: OutgoingMessage, nowMs: number): void {
    if (!lane.isPaused) {
      lane.isPaused = true
      const backoffMs = Math.min(BACKOFF_MS.first * 2 ** lane.rejections, BACKOFF_MS.max)
      lane.rejections += 1
      lane.resumesAtMs = nowMs + Math.max(backoffMs, Number(error?.retryAfterMs ?? 0n))
    }
    lane.add(message)
  }

  /** Sends every message that is ready. */
  #flush(nowMs: number): Effect[] {
    if (!this.#welcome) return []
    const { welcome } = this.#welcome
    const serverTimeMs = this.serverTimeMs(nowMs)
    return [...this.#lanes.values()].flatMap((lane) => {
      if (nowMs >= lane.resumesAtMs) lane.resumesAtMs = 0
      return lane.isPaused || lane.isStamping || lane.resumesAtMs > 0
        ? []
        : this.#drain(lane, welcome, serverTimeMs)
    })
  }

  #drain(
    lane: Lane,
    { inFlightMax, conversationInFlightMax, bodyBytesMax }: Welcome,
    serverTimeMs: number,
  ): Effect[] {
    const laneMax = conversationInFlightMax || inFlightMax
    const isStamped = ({ sentAtMs = Infinity }: OutgoingMessage): boolean =>
      sentAtMs <= serverTimeMs + CLOCK_AHEAD_MAX_MS
    const effects: Effect[] = []
    while (this.#inFlight < inFlightMax && lane.inFlight.length < laneMax) {
      const message = lane.queued[0]
      if (!message) break
      if (!isStamped(message)) {
        lane.isStamping = true
        const messages = lane.queued
          .splice(0, laneMax)
          .map((queued) => (isStamped(queued) ? queued : { ...queued, sentAtMs: serverTimeMs }))
        return [...effects, { type: 'stamp', to: message.to, messages }]
      }
      lane.queued.shift()
      effects.push(
        message.body.length > bodyBytesMax ? rejectTooLarge(message) : this.#write(lane, message),
      )
    }
    return effects
  }

  #write(lane: Lane, message: OutgoingMessage): Effect {
    const { id, to, kind, body, relatesTo, sentAtMs = 0, statusOf } = message
    lane.inFlight.push(message)
    this.#inFlight += 1
    if (statusOf) return write({ case: 'send', value: { id, to, statusOf: toWire(statusOf) } })
    const position = BigInt(lane.position++)
    const lastRemoval = message.lastRemoval && toWire(message.lastRemoval)
    return write({
      case: 'send',
      value: {
        id,
        to,
        kind,
        body,
        relatesTo,
        lastRemoval,
        producerId: lane.producerId,
        position,
        sentAtMs: BigInt(sentAtMs),
      },
    })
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

/** Whether `messageRef` is at or before `mark`. */
export function covers(mark: Cursor, messageRef: Cursor): boolean {
  return mark.incarnation === messageRef.incarnation
    ? mark.seq >= messageRef.seq
    : mark.incarnation > messageRef.incarnation
}

export function toWire({ incarnation, seq }: Cursor): WireCursor {
  return create(CursorSchema, { incarnation: BigInt(incarnation), seq: BigInt(seq) })
}

/**
 * Rejects an oversized message without sending it. The server closes the session on a frame that is
 * far too large, and every later session would send the same frame again.
 */
function rejectTooLarge(message: OutgoingMessage): Effect {
  const response = create(SendResponseSchema, {
    id: message.id,
    to: message.to,
    status: Status.REJECTED,
    error: { code: Code.TOO_LARGE },
  })
  return { type: 'response', message, response }
}

type FrameInit = NonNullable<Parameters<typeof create<typeof ClientFrameSchema>>[1]>['frame']

function write(frame: FrameInit): Effect {
  return { type: 'write', frame: create(ClientFrameSchema, { frame }) }
}
