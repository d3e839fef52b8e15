/**
 * One WebSocket with one session. Runs the effects that the session returns.
 *
 * Everything from the server is stored before it is acknowledged. Store transactions run one at a
 * time, in order. After a failure nothing more is stored, because a later frame would advance the
 * cursor past the missing data.
 */

import { toBinary } from '@bufbuild/protobuf'
import { toOutgoing, tryDecode } from './core/body.js'
import { applyEntries } from './core/inbox.js'
import { applySendResponse, storeSendTimes } from './core/outbox.js'
import { applyReceipts } from './core/receipts.js'
import { applyWelcome, listSendable } from './core/resend_after_restore.js'
import {
  type Cursor,
  covers,
  type Effect,
  fromWire,
  type OutgoingMessage,
  Session,
  type SessionParams,
} from './core/session.js'
import type { Account, Chat, Store } from './core/store.js'
import {
  ClientFrameSchema,
  type Entries,
  type EphemeralEvent,
  type Goodbye,
  type Receipts,
  type SendResponse,
  ServerFrameSchema,
  type Welcome,
} from './gen/roost/v1/messaging_pb.js'
import { LeadershipLostError, type TabMessage } from './tab_leader.js'

const PROFILE_TOPIC = 'roost:profile'

export interface ConnectionOptions {
  /** The local store. Writes fail if another tab has become the leader. */
  store: Pick<Store, 'read' | 'write'>
  login: SessionParams & Account
  /** Maximum time to wait for the server's welcome frame, including the name lookup. */
  handshakeTimeoutMs: number
  onHandshakeTimeout: () => void
  /** Delivers a message to this tab and all others. */
  broadcast: (message: TabMessage) => void
  onOpened: (welcome: Welcome) => void
  /** Called when there may be new background work, such as files or history signals. */
  onTransfersChanged: () => void
  onResponseStored: () => void
}

export class Connection {
  /**
   * Resolves with the server's goodbye, if any, once the connection is closed and pending writes
   * have finished.
   */
  readonly closed: Promise<Goodbye | undefined>
  readonly #options: ConnectionOptions
  readonly #socket: WebSocket
  readonly #session: Session
  /** Ids of the messages that were passed to the session and do not have a stored response yet. */
  readonly #submittedIds = new Set<string>()
  /** Chats with a flush already scheduled. */
  readonly #scheduledFlushes = new Set<string>()
  /**
   * Chats whose read mark cannot be sent until the server confirms this device's acknowledgment.
   */
  readonly #pendingReadMarks = new Set<string>()
  /** Last read mark sent, by chat. */
  readonly #sentReadMarks = new Map<string, Cursor>()
  #state: 'opening' | 'open' | 'ended' = 'opening'
  #hasFailed = false
  #writeQueue: Promise<void> = Promise.resolve()
  #acknowledgedCursor?: Cursor
  #timer: ReturnType<typeof setTimeout>
  #resolveClosed?: (goodbye: Goodbye | undefined) => void

  constructor(socket: WebSocket, options: ConnectionOptions) {
    this.#options = options
    this.#socket = socket
    this.#session = new Session(options.login, randomProducerId, Date.now())
    this.closed = new Promise((resolve) => (this.#resolveClosed = resolve))
    this.#timer = setTimeout(() => {
      options.onHandshakeTimeout()
      this.close()
    }, options.handshakeTimeoutMs)
    socket.binaryType = 'arraybuffer'
    socket.onopen = () => this.#runEffects([this.#session.hello()])
    socket.onclose = socket.onerror = () => this.close()
    socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
      const frame = tryDecode(ServerFrameSchema, new Uint8Array(data))
      this.#runEffects(frame ? this.#session.receive(frame, Date.now()) : [{ type: 'ended' }])
    }
  }

  /** Sends a chat's pending messages and read mark. */
  flushChat(chat: string): void {
    if (this.#state !== 'open' || this.#scheduledFlushes.has(chat)) return
    this.#scheduledFlushes.add(chat)
    this.#enqueue(async () => {
      this.#scheduledFlushes.delete(chat)
      await this.#sendPending(chat)
      await this.#markRead(await this.#options.store.read((tx) => tx.get('chats', chat)))
    })
  }

  handleTransferProgress(): void {
    this.#session.handleTransferProgress(Date.now())
  }

  /** Sends a frame if the connection is open, and drops it otherwise. */
  sendBestEffort(effect: (session: Session) => Effect): void {
    if (this.#state === 'open') this.#runEffects([effect(this.#session)])
  }

  /**
   * Closes the connection without waiting for the socket, which can take a minute to close on a
   * dead network.
   */
  close(goodbye?: Goodbye): void {
    if (this.#state === 'ended') return
    this.#state = 'ended'
    clearTimeout(this.#timer)
    this.#socket.close()
    void this.#writeQueue.then(() => this.#resolveClosed?.(goodbye))
  }

  /** Runs effects and resets the timer. Frames are sent immediately; store writes are queued. */
  #runEffects(effects: Effect[]): void {
    for (const effect of effects) if (this.#state !== 'ended') this.#runEffect(effect)
    if (this.#state !== 'open') return
    clearTimeout(this.#timer)
    this.#timer = setTimeout(
      () => this.#runEffects(this.#session.handleTimer(Date.now())),
      this.#session.nextTimerAtMs() - Date.now(),
    )
  }

  #runEffect(effect: Effect): void {
    switch (effect.type) {
      case 'write':
        this.#socket.send(toBinary(ClientFrameSchema, effect.frame))
        return
      case 'opened':
        this.#handleWelcome(effect.welcome)
        return
      case 'store-send-times':
        this.#enqueue(() => this.#storeSendTimes(effect.to, effect.messages))
        return
      case 'response':
        this.#enqueue(() => this.#handleSendResponse(effect.message, effect.response))
        return
      case 'entries':
        this.#enqueue(() => this.#handleEntries(effect.entries))
        return
      case 'receipts':
        this.#enqueue(() => this.#handleReceipts(effect.receipts))
        return
      case 'acknowledged':
        this.#acknowledgedCursor = effect.cursor
        for (const chat of this.#pendingReadMarks) this.flushChat(chat)
        return
      case 'read':
        this.#enqueue(() => this.#handleReadConfirmed(effect.from, effect.upTo))
        return
      case 'ephemeral':
        this.#handleEphemeral(effect.event)
        return
      case 'ended':
        this.close(effect.goodbye)
        return
    }
  }

  #handleWelcome(welcome: Welcome): void {
    const { store, onOpened, onTransfersChanged } = this.#options
    const nowMs = Date.now()
    this.#state = 'open'
    this.#acknowledgedCursor = welcome.cursor && fromWire(welcome.cursor)
    this.#enqueue(async () => {
      // The welcome may undo an edit.
      const rows = await store.read((tx) => tx.scan('outbox'))
      if (await store.write((tx) => applyWelcome(tx, this.#options.login.user, welcome, nowMs)))
        onTransfersChanged()
      this.#notifyChanged(rows.filter(({ original }) => original).map(({ to }) => to))
      await this.#sendPending()
      for (const chat of await store.read((tx) => tx.scan('chats'))) await this.#markRead(chat)
    })
    onOpened(welcome)
  }

  #handleEphemeral({ from, device, event }: EphemeralEvent): void {
    const { broadcast } = this.#options
    if (event.case === 'typing')
      broadcast({ type: 'typing', chat: from, by: from, isTyping: event.value })
    if (event.case === 'groupTyping')
      broadcast({
        type: 'typing',
        chat: event.value.group,
        by: from,
        isTyping: event.value.isTyping,
      })
    if (event.case === 'pubsub' && event.value.topic === PROFILE_TOPIC)
      broadcast({ type: 'profile', user: from })
    if (event.case === 'presence')
      broadcast({ type: 'presence', user: from, device, isOnline: event.value.online })
  }

  /** Hands new outbox rows to the session, for one chat or for all. */
  async #sendPending(chat?: string): Promise<void> {
    const { store, login } = this.#options
    const range = chat === undefined ? {} : { first: [chat], last: [chat, Infinity] }
    const rows = await store.read((tx) => listSendable(tx, login.user, range))
    const newRows = rows.filter(({ id }) => !this.#submittedIds.has(id))
    for (const { id } of newRows) this.#submittedIds.add(id)
    this.#runEffects(this.#session.send(newRows.map(toOutgoing), Date.now()))
  }

  async #storeSendTimes(to: string, messages: OutgoingMessage[]): Promise<void> {
    if (this.#state === 'ended') return
    const remaining = await this.#options.store.write((tx) => storeSendTimes(tx, messages))
    this.#runEffects(this.#session.handleSendTimesStored(to, remaining, Date.now()))
  }

  async #handleSendResponse(message: OutgoingMessage, response: SendResponse): Promise<void> {
    const wasAwaited = await this.#options.store.write((tx) =>
      applySendResponse(tx, message, response, this.#session.serverTimeMs(Date.now())),
    )
    this.#submittedIds.delete(message.id)
    this.#notifyChanged([message.to])
    this.#options.onResponseStored()
    if (wasAwaited) this.flushChat(message.to)
  }

  async #handleEntries(entries: Entries): Promise<void> {
    const { store, login, onTransfersChanged } = this.#options
    const { cursor, chats, staleReadMarks } = await store.write((tx) =>
      applyEntries(tx, login, entries, Date.now()),
    )
    for (const chat of staleReadMarks) this.#pendingReadMarks.add(chat)
    this.#runEffects([this.#session.acknowledge(cursor)])
    this.#notifyChanged(chats)
    onTransfersChanged()
  }

  async #handleReceipts(frame: Receipts): Promise<void> {
    this.#notifyChanged(await this.#options.store.write((tx) => applyReceipts(tx, frame)))
    const lastRevision = frame.receipts.reduce(
      // biome-ignore lint/complexity/useMathMinMax: Math.max throws on bigint
      (max, { revision }) => (revision > max ? revision : max),
      frame.missedUpTo,
    )
    this.#runEffects([this.#session.acknowledgeReceipts(lastRevision)])
    if (frame.missedUpTo > 0n) await this.#sendPending()
  }

  /** Sends a chat's read mark once this device has acknowledged its messages. */
  async #markRead(chat: Chat | undefined): Promise<void> {
    if (!chat?.lastIncoming) return
    const { id, lastIncoming, readUpTo = 0, unread, isMessageRequest } = chat
    this.#pendingReadMarks.delete(id)
    // The other devices must learn of the acceptance even if the messages stay unread.
    if (unread > 0 && chat.isAcceptancePending && this.#acknowledgedCursor)
      this.#runEffects([this.#session.markRead(id, { ...this.#acknowledgedCursor, seq: 0 })])
    const lastSentReadMark = this.#sentReadMarks.get(id)
    if (
      unread > 0 ||
      isMessageRequest ||
      lastIncoming.sortKey <= readUpTo ||
      (lastSentReadMark && covers(lastSentReadMark, lastIncoming.queuePosition))
    )
      return
    if (!this.#acknowledgedCursor || !covers(this.#acknowledgedCursor, lastIncoming.queuePosition))
      return void this.#pendingReadMarks.add(id)
    this.#sentReadMarks.set(id, lastIncoming.queuePosition)
    // A mark that only accepts a group has seq 0 and does not know the queue's incarnation.
    const upTo = { ...lastIncoming.queuePosition }
    if (upTo.seq === 0) upTo.incarnation = this.#acknowledgedCursor.incarnation
    this.#runEffects([this.#session.markRead(id, upTo, lastIncoming.messageRef)])
  }

  async #handleReadConfirmed(id: string, upTo: Cursor): Promise<void> {
    await this.#options.store.write(async (tx) => {
      const chat = await tx.get('chats', id)
      if (!chat?.lastIncoming) return
      const isRead = covers(upTo, chat.lastIncoming.queuePosition)
      const readUpTo = isRead ? chat.lastIncoming.sortKey : chat.readUpTo
      tx.put('chats', { ...chat, readUpTo, isAcceptancePending: undefined })
    })
  }

  #enqueue(task: () => Promise<void>): void {
    this.#writeQueue = this.#writeQueue.then(async () => {
      if (this.#hasFailed) return
      await task().catch((error: unknown) => {
        // The next session redelivers everything that was not stored.
        this.#hasFailed = true
        if (!(error instanceof LeadershipLostError))
          console.error('Roost: store operation failed', error)
        this.close()
      })
    })
  }

  #notifyChanged(chats: string[]): void {
    if (chats.length > 0) this.#options.broadcast({ type: 'changed', chats: [...new Set(chats)] })
  }
}

/** Returns a random nonzero 63-bit integer. */
function randomProducerId(): bigint {
  const [bits] = crypto.getRandomValues(new BigUint64Array(1))
  return ((bits ?? 1n) >> 1n) | 1n
}
