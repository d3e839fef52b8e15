/**
 * One WebSocket with one session. Runs the effects that the session returns.
 *
 * Everything from the server is stored before it is acknowledged. Store transactions run one at a
 * time, in order. After a failure nothing more is stored, because a later frame would advance the
 * cursor past the missing data.
 */

import { toBinary } from '@bufbuild/protobuf'
import type { AccountsClient } from './accounts.js'
import { Views } from './client/views.js'
import { toOutgoing, tryDecode } from './core/body.js'
import { canEncrypt, confirmUnreadable } from './core/encryption.js'
import { CALL_SIGNAL_PREFIX, SYSTEM_CHAT } from './core/ids.js'
import { applyEntries } from './core/inbox.js'
import { applySendResponse, prepareMessages } from './core/outbox.js'
import { applyReceipts } from './core/receipts.js'
import { applyWelcome, listSendable } from './core/resend_after_restore.js'
import {
  covers,
  type Effect,
  fromWire,
  type OutgoingMessage,
  Session,
  type SessionParams,
} from './core/session.js'
import {
  type ChatRow,
  type Credentials,
  getMetadata,
  type OutboxRow,
  type Store,
} from './core/store.js'
import type { Cursor } from './core/types.js'
import type { Encryptor } from './encryption/index.js'
import type { KeyRequests } from './encryption/key_requests.js'
import {
  ClientFrameSchema,
  type Entries,
  type EphemeralEvent,
  type Goodbye,
  Kind,
  type Receipts,
  Relation,
  type SendResponse,
  ServerFrameSchema,
  type Welcome,
} from './gen/roost/v1/messaging_pb.js'
import { LeadershipLostError, type TabMessage } from './tab_leader.js'

const PROFILE_TOPIC = 'roost:profile'
/** Delay before a read mark is repeated after a retryable rejection. */
const READ_MARK_RETRY_MS = 2_000

export interface ConnectionOptions {
  /** The local store. Writes fail if another tab has become the leader. */
  store: Pick<Store, 'read' | 'write'>
  login: SessionParams & Credentials
  accounts: AccountsClient
  /** Set if the account is encrypted. */
  encryptor?: Encryptor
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
  readonly #ended = new AbortController()
  /** Set if the account is encrypted. */
  readonly #keys?: KeyRequests
  /** Runs the transactions that may use the keyring. */
  readonly #writer: Pick<Store, 'write'>
  /** Ids of the messages that were passed to the session and do not have a stored response yet. */
  readonly #submittedIds = new Set<string>()
  /** Chats with a flush already scheduled. */
  readonly #scheduledFlushes = new Set<string>()
  /** Chats whose read mark cannot be sent until this device has acknowledged their messages. */
  readonly #pendingReadMarks = new Set<string>()
  /** The read mark in flight for each chat, as `describeReadMark` returns it. */
  readonly #sentReadMarks = new Map<string, string>()
  #state: 'opening' | 'open' | 'ended' = 'opening'
  #hasFailed = false
  #writeQueue: Promise<void> = Promise.resolve()
  /** The highest cursor that was sent or confirmed. A failed acknowledgment ends the session. */
  #acknowledgedCursor?: Cursor
  /** The seq at which the backlog ends, until it has been stored. */
  #backlogSeq? = Infinity
  /** Whether the last acknowledgment listed unreadable entries. */
  #hasUnreadable = false
  #timer: ReturnType<typeof setTimeout>
  #resolveClosed?: (goodbye: Goodbye | undefined) => void

  constructor(socket: WebSocket, options: ConnectionOptions) {
    this.#options = options
    this.#socket = socket
    this.#session = new Session(options.login, randomProducerId, Date.now())
    const { encryptor } = options
    const flush = (chat: string) => this.flushChat(chat)
    this.#keys =
      encryptor &&
      new encryptor.KeyRequests(encryptor.createKeyring(), options, flush, this.#ended.signal)
    this.#writer = this.#keys ?? options.store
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

  /** Whether the session is open, and has stored everything that was queued when it began. */
  get isCaughtUp(): boolean {
    return this.#state === 'open' && this.#backlogSeq === undefined
  }

  /** Sends a chat's pending messages and read mark. */
  flushChat(chat: string): void {
    if (this.#state !== 'open' || this.#scheduledFlushes.has(chat)) return
    this.#scheduledFlushes.add(chat)
    this.#enqueue(async () => {
      this.#scheduledFlushes.delete(chat)
      await this.#sendPending(chat)
      this.#markRead(await this.#options.store.read((tx) => tx.get('chats', chat)))
    })
  }

  /** Like `flushChat`, for all chats. */
  flushAll(): void {
    if (this.#state !== 'open') return
    this.#enqueue(async () => {
      await this.#sendPending()
      for (const chat of await this.#options.store.read((tx) => tx.scan('chats')))
        this.#markRead(chat)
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
    this.#ended.abort()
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
      case 'prepare':
        this.#enqueue(() => this.#prepare(effect.to, effect.messages))
        return
      case 'stale-keys':
        this.#enqueue(() =>
          this.#writer.write(async (tx) => this.#keys?.keyring.invalidateKeys(tx, effect.to)),
        )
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
        if (this.#hasUnreadable)
          this.#enqueue(() => this.#writer.write((tx) => confirmUnreadable(tx, effect.cursor)))
        this.#advanceAcknowledged(effect.cursor)
        return
      case 'read':
        this.#enqueue(() => this.#handleReadResponse(effect.from || SYSTEM_CHAT, effect.isFinal))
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
    const { login, broadcast, onOpened, onTransfersChanged } = this.#options
    const nowMs = Date.now()
    this.#state = 'open'
    this.#acknowledgedCursor = welcome.cursor && fromWire(welcome.cursor)
    this.#enqueue(async () => {
      const [wasRestored, cursor] = await this.#writer.write(async (tx) => {
        const wasRestored = await applyWelcome(tx, login.user, welcome, nowMs)
        await this.#keys?.keyring.startSession(tx, welcome)
        return [wasRestored, await getMetadata(tx, 'cursor')] as const
      })
      this.#backlogSeq = Number(welcome.lastSeq)
      this.#advanceBacklog(Math.max(cursor?.seq ?? 0, Number(welcome.cursor?.seq ?? 0)))
      if (wasRestored) onTransfersChanged()
      broadcast({ type: 'account' })
    })
    this.flushAll()
    onOpened(welcome)
  }

  #advanceBacklog(storedSeq: number): void {
    if (this.#backlogSeq === undefined || storedSeq < this.#backlogSeq) return
    this.#backlogSeq = undefined
    if (this.isCaughtUp) this.#options.broadcast({ type: 'caught-up' })
  }

  #handleEphemeral({ from, device, event }: EphemeralEvent): void {
    const { broadcast, login } = this.#options
    if (event.case === 'typing')
      broadcast({ type: 'typing', chat: from, user: from, isTyping: event.value })
    if (event.case === 'groupTyping')
      broadcast({
        type: 'typing',
        chat: event.value.group,
        user: from,
        isTyping: event.value.isTyping,
      })
    if (event.case === 'pubsub' && event.value.topic === PROFILE_TOPIC)
      broadcast({ type: 'profile', user: from })
    const isThisDevice = from === login.user && device === login.device
    if (event.case === 'presence' && !isThisDevice)
      broadcast({ type: 'presence', user: from, device, isOnline: event.value.online })
  }

  /** Hands new outbox rows to the session, for one chat or for all. */
  async #sendPending(chat?: string): Promise<void> {
    const { store, login } = this.#options
    const range = chat === undefined ? {} : { first: [chat], last: [chat, Infinity] }
    const rows = await store.read((tx) => listSendable(tx, login.user, range))
    const newRows = rows.filter(({ id }) => !this.#submittedIds.has(id))
    for (const { id } of newRows) this.#submittedIds.add(id)
    const messages = newRows.map((row) => ({
      ...toOutgoing(row),
      needsSealing: hasContent(row) && canEncrypt(login, row.to),
    }))
    this.#runEffects(this.#session.send(messages, Date.now()))
  }

  async #prepare(to: string, messages: OutgoingMessage[]): Promise<void> {
    if (this.#state === 'ended') return
    const { ready, isWaiting } = await this.#writer.write((tx) =>
      prepareMessages(tx, messages, Date.now(), this.#keys?.keyring.sealer(tx)),
    )
    // The next `flushChat` submits these again, if they are still in the outbox.
    const others = messages.filter(({ id }) => !ready.some((message) => message.id === id))
    if (isWaiting) others.push(...this.#session.takeUnsent(to))
    for (const { id } of others) this.#submittedIds.delete(id)
    this.#runEffects(this.#session.handlePrepared(to, ready, Date.now()))
    // A rejection may have released later rows.
    if (others.length > 0 && !isWaiting) this.flushChat(to)
  }

  async #handleSendResponse(message: OutgoingMessage, response: SendResponse): Promise<void> {
    const wasAwaited = await this.#options.store.write((tx) =>
      applySendResponse(tx, message, response, this.#session.serverTimeMs(Date.now())),
    )
    this.#submittedIds.delete(message.id)
    this.#options.onResponseStored()
    if (wasAwaited) this.flushChat(message.to)
  }

  async #handleEntries(entries: Entries): Promise<void> {
    const { login, broadcast, onTransfersChanged } = this.#options
    const keyring = this.#keys?.keyring
    const { cursor, readChats, messages, unreadable } = await this.#writer.write(async (tx) => {
      const { arrivals, ...applied } = await applyEntries(tx, login, entries, Date.now(), keyring)
      const views = new Views(tx)
      const messages = await Promise.all(arrivals.map((key) => views.messageAt(key)))
      return { ...applied, messages, unreadable: await getMetadata(tx, 'unreadable') }
    })
    this.#hasUnreadable = Boolean(unreadable?.length)
    for (const chat of readChats) this.#pendingReadMarks.add(chat)
    this.#runEffects([this.#session.acknowledge(cursor, unreadable)])
    this.#advanceAcknowledged(cursor)
    for (const message of messages) if (message) broadcast({ type: 'message', message })
    this.#advanceBacklog(cursor.seq)
    onTransfersChanged()
  }

  /** Releases read marks without waiting, so that the server can commit them with the cursor. */
  #advanceAcknowledged(cursor: Cursor): void {
    if (!this.#acknowledgedCursor || !covers(this.#acknowledgedCursor, cursor))
      this.#acknowledgedCursor = cursor
    for (const chat of this.#pendingReadMarks) this.flushChat(chat)
  }

  async #handleReceipts(frame: Receipts): Promise<void> {
    await this.#options.store.write((tx) => applyReceipts(tx, frame))
    const lastRevision = frame.receipts.reduce(
      // biome-ignore lint/complexity/useMathMinMax: Math.max throws on bigint
      (max, { revision }) => (revision > max ? revision : max),
      frame.missedUpTo,
    )
    this.#runEffects([this.#session.acknowledgeReceipts(lastRevision)])
    if (frame.missedUpTo > 0n) await this.#sendPending()
  }

  /** Sends a chat's read mark once this device has acknowledged its messages. */
  #markRead(chat: ChatRow | undefined): void {
    if (!chat) return
    const { id, readPosition, needsReadMark } = chat
    const acknowledged = this.#acknowledgedCursor
    this.#pendingReadMarks.delete(id)
    if (!readPosition || !needsReadMark || this.#sentReadMarks.has(id)) return
    const { queuePosition, messageRef } = readPosition
    if (!acknowledged || !covers(acknowledged, queuePosition)) {
      this.#pendingReadMarks.add(id)
      return
    }
    this.#sentReadMarks.set(id, describeReadMark(chat))
    // A mark that only accepts a group does not know the queue's incarnation.
    const upTo = queuePosition.seq === 0 ? { ...acknowledged, seq: 0 } : queuePosition
    const from = id === SYSTEM_CHAT ? '' : id
    this.#runEffects([this.#session.markRead(from, upTo, messageRef, isReadPrivately(chat))])
  }

  async #handleReadResponse(id: string, isFinal: boolean): Promise<void> {
    const sent = this.#sentReadMarks.get(id)
    if (isFinal)
      await this.#options.store.write(async (tx) => {
        const chat = await tx.get('chats', id)
        if (chat && describeReadMark(chat) === sent)
          tx.put('chats', { ...chat, needsReadMark: false })
      })
    this.#sentReadMarks.delete(id)
    if (isFinal) this.flushChat(id)
    else setTimeout(() => this.flushChat(id), READ_MARK_RETRY_MS)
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
}

/** Whether a row is encrypted in an encrypted chat. History signals have their own encryption. */
const hasContent = ({ id, statusOf, kind, relatesTo }: OutboxRow): boolean =>
  !statusOf &&
  (kind !== Kind.DATA || id.startsWith(CALL_SIGNAL_PREFIX)) &&
  relatesTo?.relation !== Relation.DELETION

/** Whether only the user's other devices may learn that a chat was read. */
const isReadPrivately = ({ id, isMessageRequest }: ChatRow): boolean =>
  id === SYSTEM_CHAT || isMessageRequest === true

/** Returns a text that changes whenever a chat's read mark does. */
const describeReadMark = (chat: ChatRow): string =>
  JSON.stringify([chat.readPosition, isReadPrivately(chat)])

/** Returns a random nonzero 63-bit integer. */
function randomProducerId(): bigint {
  const [bits] = crypto.getRandomValues(new BigUint64Array(1))
  return ((bits ?? 1n) >> 1n) | 1n
}
