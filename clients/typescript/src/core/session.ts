/**
 * Sans-I/O state machine for one connection: frames and timestamps go in, effects come out.
 *
 * It preserves the order within each conversation, and retries each message with the same id until
 * it gets a final response. See docs/reference/protocol.md for the sending rules. Every connection
 * generates new producer ids; the protocol allows this at any time. Times are milliseconds since
 * the Unix epoch on the device's clock.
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
  type Send,
  type SendResponse,
  SendResponseSchema,
  type ServerFrame,
  Status,
  type Welcome,
  type Cursor as WireCursor,
} from '../gen/roost/v1/messaging_pb.js'
import type { Metadata } from './store.js'
import type { Cursor } from './types.js'

/** The fields of a `Send` that encryption sets. */
export type Sealed = Partial<
  Pick<Send, 'kind' | 'body' | 'fileId' | 'wrappedKeys' | 'keysDigest' | 'isHidden'>
>

/** A message to be sent to the server. */
export interface OutgoingMessage {
  /** Key in the store. Increases within each conversation. */
  localId: number
  id: string
  to: string
  kind: Kind
  body: Uint8Array
  relatesTo?: Reference
  /**
   * Time of the first attempt, on the server's clock. Retries reuse it unless it is in the future.
   */
  sentAtMs?: number
  /**
   * Ref of an already accepted message. If set, this is a query for the status of that message, and
   * nothing is sent to the recipient.
   */
  statusOf?: Cursor
  /**
   * Whether this message is being resent because the server was restored from a backup after
   * accepting it.
   */
  isResend?: boolean
  /**
   * For a resent group message: the position of the group's last member removal when the message
   * was first accepted.
   */
  lastRemoval?: Cursor
  /** For a group message after a restore: the removed members, who must not read it. */
  excluded?: string[]
  /** See `Send.after_order` and `Send.original_order`. */
  afterOrder?: number
  originalOrder?: number
  /** See `Send.urgent` and `Send.ttl_ms`. */
  isUrgent?: boolean
  ttlMs?: number
  /** Whether each attempt must be prepared, which sets `sealed`. */
  needsSealing?: boolean
  sealed?: Sealed
}

/** Credentials and stored state of the device that opens the session. */
export interface SessionParams {
  user: string
  device: number
  key: Uint8Array
  cursor?: Cursor
  /** See `Metadata.seqsBeforeGaps`. */
  seqsBeforeGaps?: number[]
  unreadable?: Metadata['unreadable']
  /** The epoch of this client's first session. */
  epoch?: Epoch
}

/** An action for the session's caller to perform. */
export type Effect =
  | { type: 'write'; frame: ClientFrame }
  /** Store the send times of these messages and encrypt them, then call `handlePrepared`. */
  | { type: 'prepare'; to: string; messages: OutgoingMessage[] }
  /** The keys with which messages to this chat were encrypted are outdated. */
  | { type: 'stale-keys'; to: string }
  | { type: 'opened'; welcome: Welcome }
  | { type: 'response'; message: OutgoingMessage; response: SendResponse }
  /** Store these entries, then call `acknowledge`. */
  | { type: 'entries'; entries: Entries }
  | { type: 'acknowledged'; cursor: Cursor }
  /** Store these receipts, then call `acknowledgeReceipts`. */
  | { type: 'receipts'; receipts: Receipts }
  /** The server has responded to a read mark. Unless that is final, send the mark again later. */
  | { type: 'read'; from: string; isFinal: boolean }
  | { type: 'ephemeral'; event: EphemeralEvent }
  /**
   * The session is over. If `goodbye` is unset, either the connection is dead or the client needs a
   * new session to recover from an error.
   */
  | { type: 'ended'; goodbye?: Goodbye }

/**
 * Flow control window. A slow network must be able to deliver a full window within 30 s, or the
 * server closes the session.
 */
const WINDOW_BYTES = 128n * 1024n
/** The server is pinged if no frame has arrived for this long. */
const IDLE_PING_MS = 20_000
/** The connection is considered dead if a ping gets no response within this time. */
const PONG_TIMEOUT_MS = 10_000
/** The timeout during a file transfer, behind which a pong may wait. */
const BUSY_PONG_TIMEOUT_MS = 40_000
/** Initial and maximum backoff before rejected messages are retried. */
const BACKOFF_MS = { first: 250, max: 30_000 }

/**
 * A send time that is further ahead of the server's clock than this is assumed to come from an
 * incorrect clock and is reset.
 */
const CLOCK_AHEAD_MAX_MS = 60_000

/** `IN_FLIGHT_MAX` of `roost-encryption`. */
const SEALED_IN_FLIGHT_MAX = 32

/** Send queue for one recipient. */
class SendQueue {
  unsent: OutgoingMessage[] = []
  inFlight: OutgoingMessage[] = []
  /** Position of the next message under the current producer id. */
  position = 1
  /**
   * Set after a retryable rejection. The server then rejects all following messages, so nothing is
   * sent until their responses have arrived.
   */
  isPaused = false
  /** Set while messages are being prepared. Later messages wait. */
  isPreparing = false
  /** End of the current backoff, or 0 if there is none. */
  resumesAtMs = 0
  /** Number of consecutive backoffs. */
  rejections = 0

  constructor(public producerId: bigint) {}

  add(message: OutgoingMessage): void {
    this.unsent.splice(
      this.unsent.findLastIndex((other) => other.localId < message.localId) + 1,
      0,
      message,
    )
  }
}

/** The client side of one session. The caller performs the returned effects. */
export class Session {
  readonly #queues = new Map<string, SendQueue>()
  readonly #params: SessionParams
  readonly #random: () => bigint
  #welcome?: { welcome: Welcome; receivedAtMs: number }
  #inFlightCount = 0
  #lastReceivedAtMs: number
  #pingedAtMs?: number
  #transferredAtMs = 0

  /** `random` must return 63 random bits. */
  constructor(params: SessionParams, random: () => bigint, nowMs: number) {
    this.#params = params
    this.#random = random
    this.#lastReceivedAtMs = nowMs
  }

  /** Returns the first frame of the session. */
  hello(): Effect {
    const { user, device, key, cursor, seqsBeforeGaps = [], unreadable, epoch } = this.#params
    const receivedSeqs = cursor ? [cursor.seq, ...seqsBeforeGaps].map(BigInt) : []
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
          unreadable: toRanges(unreadable),
          client: epoch,
          onFirstFrame: true,
          windowBytes: WINDOW_BYTES,
        },
      },
    })
  }

  /** Queues messages. They are sent as soon as the server's in-flight limits allow. */
  send(messages: OutgoingMessage[], nowMs: number): Effect[] {
    for (const message of messages) this.#queueFor(message.to).add(message)
    return this.#flush(nowMs)
  }

  /**
   * Resumes sending to `to` once its messages are prepared. `messages` omits any that were deleted
   * in the meantime.
   */
  handlePrepared(to: string, messages: OutgoingMessage[], nowMs: number): Effect[] {
    this.#queueFor(to).isPreparing = false
    return this.send(messages, nowMs)
  }

  /** Removes and returns the messages to `to` that have not been sent. */
  takeUnsent(to: string): OutgoingMessage[] {
    return this.#queueFor(to).unsent.splice(0)
  }

  /** Acknowledges that everything up to `cursor` is stored. */
  acknowledge(cursor: Cursor, unreadable?: Metadata['unreadable']): Effect {
    const ack = { cursor: toWire(cursor), unreadable: toRanges(unreadable) }
    return write({ case: 'ack', value: create(AckSchema, ack) })
  }

  /** Acknowledges that all receipts up to `revision` are stored. */
  acknowledgeReceipts(revision: bigint): Effect {
    return write({ case: 'receiptAck', value: { revision } })
  }

  /**
   * Reports that the user has read the conversation with `from` up to `upTo`. This device must
   * already have acknowledged that position.
   */
  markRead(from: string, upTo: Cursor, messageRef?: Cursor, isPrivate = false): Effect {
    return write({
      case: 'read',
      value: { from, upTo: toWire(upTo), messageRef: messageRef && toWire(messageRef), isPrivate },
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

  /** Handles a frame from the server. */
  receive({ frame }: ServerFrame, nowMs: number): Effect[] {
    this.#lastReceivedAtMs = nowMs
    this.#pingedAtMs = undefined
    switch (frame.case) {
      case 'welcome':
        return this.#welcome ? [{ type: 'ended' }] : this.#handleWelcome(frame.value, nowMs)
      case 'send':
        return this.#handleSendResponse(frame.value, nowMs)
      case 'entries':
        return [{ type: 'entries', entries: frame.value }]
      case 'receipts':
        return [{ type: 'receipts', receipts: frame.value }]
      case 'ack':
        // If the acknowledgment was rejected, reconnect: the next hello sends the cursor again.
        if (frame.value.error || !frame.value.cursor) return [{ type: 'ended' }]
        return [{ type: 'acknowledged', cursor: fromWire(frame.value.cursor) }]
      case 'read':
        return [{ type: 'read', from: frame.value.from, isFinal: !frame.value.error?.retryable }]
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
   * Estimates the server's time, or returns `nowMs` if the session is not open yet. The elapsed
   * time is clamped to zero because the device's clock may jump backward.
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

  /** Handles expired timeouts and backoffs. Call it at the time that `nextTimerAtMs` returns. */
  handleTimer(nowMs: number): Effect[] {
    if (this.#pingedAtMs !== undefined && nowMs >= this.#pongDeadlineMs(this.#pingedAtMs)) {
      return [{ type: 'ended' }]
    }
    const effects = this.#flush(nowMs)
    if (this.#pingedAtMs === undefined && nowMs >= this.#lastReceivedAtMs + IDLE_PING_MS)
      effects.push(this.ping(nowMs))
    return effects
  }

  /** Returns the time at which `handleTimer` must be called next. */
  nextTimerAtMs(): number {
    const keepAliveAtMs =
      this.#pingedAtMs === undefined
        ? this.#lastReceivedAtMs + IDLE_PING_MS
        : this.#pongDeadlineMs(this.#pingedAtMs)
    const queuesInBackoff = [...this.#queues.values()].filter(
      (queue) => queue.unsent.length > 0 && !queue.isPaused && queue.resumesAtMs > 0,
    )
    return Math.min(keepAliveAtMs, ...queuesInBackoff.map((queue) => queue.resumesAtMs))
  }

  /** Records that a file transfer is using the link. */
  handleTransferProgress(nowMs: number): void {
    this.#transferredAtMs = nowMs
  }

  #pongDeadlineMs(pingedAtMs: number): number {
    const isLinkBusy = this.#transferredAtMs > pingedAtMs
    return pingedAtMs + (isLinkBusy ? BUSY_PONG_TIMEOUT_MS : PONG_TIMEOUT_MS)
  }

  #handleWelcome(welcome: Welcome, nowMs: number): Effect[] {
    this.#welcome = { welcome, receivedAtMs: nowMs }
    // The server attaches the session only after a frame confirms that the welcome arrived.
    const confirmation = write({ case: 'ping', value: { nonce: 0n } })
    return [confirmation, { type: 'opened', welcome }, ...this.#flush(nowMs)]
  }

  #handleSendResponse(response: SendResponse, nowMs: number): Effect[] {
    const queue = this.#queues.get(response.to)
    const index = queue?.inFlight.findIndex((message) => message.id === response.id) ?? -1
    const message = queue?.inFlight[index]
    if (!queue || !message) return []
    // Reconnect to get a fresh reading of the server's clock.
    if (response.error?.code === Code.CLOCK_AHEAD) return [{ type: 'ended' }]
    queue.inFlight.splice(index, 1)
    this.#inFlightCount -= 1
    const effects: Effect[] = []
    if (response.status === Status.REJECTED && response.error?.retryable) {
      if (response.error.code === Code.STALE_KEYS)
        effects.push({ type: 'stale-keys', to: message.to })
      this.#requeue(queue, response, { ...message, sealed: undefined }, nowMs)
    } else {
      queue.rejections = 0
      effects.push({ type: 'response', message, response })
    }
    if (queue.isPaused && queue.inFlight.length === 0) {
      queue.isPaused = false
      queue.producerId = this.#random()
      queue.position = 1
    }
    return [...effects, ...this.#flush(nowMs)]
  }

  /** Requeues a rejected message and pauses its queue. */
  #requeue(
    queue: SendQueue,
    { error }: SendResponse,
    message: OutgoingMessage,
    nowMs: number,
  ): void {
    if (!queue.isPaused) {
      queue.isPaused = true
      // The first rejection for outdated keys is routine, and needs no delay.
      const backoffMs =
        error?.code === Code.STALE_KEYS && queue.rejections === 0
          ? 0
          : Math.min(BACKOFF_MS.first * 2 ** queue.rejections, BACKOFF_MS.max)
      queue.rejections += 1
      queue.resumesAtMs = nowMs + Math.max(backoffMs, Number(error?.retryAfterMs ?? 0n))
    }
    queue.add(message)
  }

  /** Sends every message that is ready. */
  #flush(nowMs: number): Effect[] {
    if (!this.#welcome) return []
    const { welcome } = this.#welcome
    const serverTimeMs = this.serverTimeMs(nowMs)
    return [...this.#queues.values()].flatMap((queue) => {
      if (nowMs >= queue.resumesAtMs) queue.resumesAtMs = 0
      return queue.isPaused || queue.isPreparing || queue.resumesAtMs > 0
        ? []
        : this.#drain(queue, welcome, serverTimeMs)
    })
  }

  #drain(
    queue: SendQueue,
    { inFlightMax, conversationInFlightMax, bodyBytesMax }: Welcome,
    serverTimeMs: number,
  ): Effect[] {
    const perRecipientMax = conversationInFlightMax || inFlightMax
    const hasValidSendTime = ({ sentAtMs = Infinity }: OutgoingMessage): boolean =>
      sentAtMs <= serverTimeMs + CLOCK_AHEAD_MAX_MS
    const effects: Effect[] = []
    while (this.#inFlightCount < inFlightMax && queue.inFlight.length < perRecipientMax) {
      const message = queue.unsent[0]
      if (!message) break
      if (!hasValidSendTime(message) || (message.needsSealing && !message.sealed)) {
        const count = queue.unsent.some(({ needsSealing }) => needsSealing)
          ? SEALED_IN_FLIGHT_MAX - queue.inFlight.length
          : perRecipientMax
        if (count <= 0) break
        queue.isPreparing = true
        const messages = queue.unsent
          .splice(0, count)
          .map((candidate) =>
            hasValidSendTime(candidate) ? candidate : { ...candidate, sentAtMs: serverTimeMs },
          )
        return [...effects, { type: 'prepare', to: message.to, messages }]
      }
      queue.unsent.shift()
      effects.push(
        message.body.length > bodyBytesMax ? rejectTooLarge(message) : this.#write(queue, message),
      )
    }
    return effects
  }

  #write(queue: SendQueue, message: OutgoingMessage): Effect {
    const { id, to, kind, body, relatesTo, sentAtMs = 0, statusOf, excluded } = message
    queue.inFlight.push(message)
    this.#inFlightCount += 1
    if (statusOf) return write({ case: 'send', value: { id, to, statusOf: toWire(statusOf) } })
    const position = BigInt(queue.position++)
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
        excluded,
        afterOrder: BigInt(message.afterOrder ?? 0),
        originalOrder: BigInt(message.originalOrder ?? 0),
        urgent: message.isUrgent,
        ttlMs: BigInt(message.ttlMs ?? 0),
        producerId: queue.producerId,
        position,
        sentAtMs: BigInt(sentAtMs),
        ...message.sealed,
      },
    })
  }

  #queueFor(to: string): SendQueue {
    const queue = this.#queues.get(to) ?? new SendQueue(this.#random())
    this.#queues.set(to, queue)
    return queue
  }
}

export function fromWire({ incarnation, seq }: WireCursor): Cursor {
  // A sender can put any value into a reference. Rounded up to 2^64, it could not be encoded again.
  const clamp = (value: bigint) => Math.min(Number(value), Number.MAX_SAFE_INTEGER)
  return { incarnation: clamp(incarnation), seq: clamp(seq) }
}

/** Whether `position` is at or before `upTo`. */
export function covers(upTo: Cursor, position: Cursor): boolean {
  return upTo.incarnation === position.incarnation
    ? upTo.seq >= position.seq
    : upTo.incarnation > position.incarnation
}

export function toWire({ incarnation, seq }: Cursor): WireCursor {
  return create(CursorSchema, { incarnation: BigInt(incarnation), seq: BigInt(seq) })
}

const toRanges = (ranges: Metadata['unreadable'] = []) =>
  ranges.map(({ first, last }) => ({ first: BigInt(first), last: BigInt(last.seq) }))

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
