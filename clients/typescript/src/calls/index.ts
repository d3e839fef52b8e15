/**
 * Voice and video calls between two users, `roost-sdk-js/calls`. See `docs/build/calls.md`.
 *
 * The store has the device's call, which `../core/call_state.ts` advances. Each tab derives what it
 * shows from that, and the tab that has started or accepted the call runs its media.
 */

import type { ClientContext } from '../client/context.js'
import type { Roost } from '../client.js'
import { type CallState, HEARTBEAT_INTERVAL_MS, type Input } from '../core/call_state.js'
import { updateCall } from '../core/calls.js'
import { InvalidError } from '../core/errors.js'
import { isAddress, isGroup } from '../core/ids.js'
import { type Credentials, getMetadata, type WriteTransaction } from '../core/store.js'
import type { CallServers } from '../gen/roost/accounts/v1/accounts_pb.js'
import { StepRunner } from '../step_runner.js'
import { fetchServers, toConfiguration } from './ice_servers.js'
import { LocalMedia } from './local_media.js'
import { Peer } from './peer.js'
import { markEntryRead, readCall, startCall, takeSignals } from './transactions.js'
import { type Call, CallError } from './types.js'

export * from './types.js'

/**
 * Maximum time for which the microphone and camera are on before `current` shows the call. Without
 * a response from the server by then, the call begins anyway, so that the user can end it.
 */
const SERVERS_WAIT_MS = 500
/** Time after which the devices are turned off if the store has not recorded the call. */
const CLAIM_TIMEOUT_MS = 5_000
/**
 * Interval at which a call that is not connected checks the session, which carries its signals. An
 * idle session would notice a dead node or a new network only after the call has timed out.
 */
const PROBE_INTERVAL_MS = 2_000

export interface CallsOptions {
  /**
   * Returns whether calls go through the TURN server even if a direct path exists. That
   * hides this device's addresses from the other user, unless a call has revealed them before.
   */
  alwaysRelay?: () => boolean
}

/** The resources of a call in this tab, from just before it is started or accepted. */
interface Participation {
  /** See `CallState.tab`. It also names a Web Lock, which shows that the tab is alive. */
  tab: string
  /** Identifies the user's action, so that a double click has one effect. */
  action: string
  media: LocalMedia
  released: AbortController
  /** Set once the server has responded. */
  servers?: CallServers
  releaseLock?: () => void
  /** Set once the store has assigned the call to this tab. */
  call?: CallState
  peer?: Peer
  isPaused?: boolean
}

/**
 * Starts, accepts and ends the calls of one device. Create one in each tab: a device rings only
 * while it has one. The media never passes through Roost, so a call outlasts the loss of any node.
 *
 * @example
 * const calls = new Calls(roost)
 * calls.subscribe(() => render(calls.current))
 * await calls.start('+4915100000002', { isVideo: true })
 */
export class Calls {
  readonly #context: ClientContext
  readonly #closed = new AbortController()
  readonly #listeners = new Set<() => void>()
  readonly #runner: StepRunner
  readonly #warn = (error: unknown) => this.#context.closed.aborted || console.warn(error)
  #current?: Call
  #own?: Participation
  #probeAtMs = 0
  /** The other tab whose lock this one has requested. */
  #watched?: { tab: string; hasClosed?: boolean }

  constructor(
    private readonly roost: Roost,
    private readonly options: CallsOptions = {},
  ) {
    this.#context = roost.context
    const signal = AbortSignal.any([this.#closed.signal, this.#context.closed])
    this.#runner = new StepRunner('updating a call', () => this.#step(), signal)
    const schedule = (): void => this.#runner.schedule(true)
    this.#context.callListeners.add(schedule)
    const unsubscribe = roost.subscribe((event) => {
      const chat = this.#current?.chat ?? ''
      if (event.type === 'reload' || (event.type === 'changed' && event.chats.includes(chat)))
        schedule()
    })
    const leave = (): void => void (this.#own?.call && this.hangUp().catch(this.#warn))
    globalThis.addEventListener?.('pagehide', leave, { signal })
    signal.addEventListener('abort', () => {
      this.#context.callListeners.delete(schedule)
      unsubscribe()
      if (!this.#context.closed.aborted) leave()
      this.#release()
    })
    schedule()
  }

  /** The call, if there is one. It is a new object after each change. */
  get current(): Call | undefined {
    return this.#current
  }

  /**
   * Calls `listener` whenever `current` changes.
   *
   * @returns A function that unsubscribes.
   */
  subscribe(listener: () => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  /**
   * Asks for the microphone, and calls a user. If only the camera fails, the call goes on without
   * it, and has a `problem`.
   *
   * @throws `CallError`, or any error of a request.
   * @throws `InvalidError` unless `chat` is another user.
   */
  async start(chat: string, { isVideo = false } = {}): Promise<void> {
    if (!isAddress(chat) || isGroup(chat) || chat === this.#context.login().account.user)
      throw new InvalidError('only another user can be called')
    if (!this.#own && this.#current && this.#current.state !== 'ended') throw new CallError('busy')
    this.#checkOnline()
    await this.roost.getEncryption(chat)
    await this.#join(`start ${chat}`, isVideo, async (tx, account, tab) => {
      this.#checkOnline()
      return startCall(tx, account, { id: crypto.randomUUID(), chat, isVideo }, tab, Date.now())
    })
  }

  /**
   * Asks for the microphone, and accepts the ringing call. Does nothing if it has stopped ringing
   * by then. After an error it keeps ringing, so that the user can retry or use another device.
   *
   * @param options.isVideo Whether to turn the camera on. Defaults to the kind of the call.
   * @throws `CallError`, or any error of a request.
   */
  async accept(options: { isVideo?: boolean } = {}): Promise<void> {
    const call = this.#current
    if (call?.state !== 'ringing' || call.isOutgoing) return
    await this.#join(
      `accept ${call.id}`,
      options.isVideo ?? call.isVideo,
      async (tx, account, tab) => {
        await markEntryRead(tx, call)
        return updateCall(tx, account, { type: 'accept', call, tab }, Date.now())
      },
    )
  }

  /** Declines, cancels or ends the call, in whichever tab it runs. Also works offline. */
  hangUp(): Promise<void> {
    return this.#end('hungUp')
  }

  /** Mutes or unmutes the microphone. Unmuting starts it again after a `problem`. */
  async setMuted(isMuted: boolean): Promise<void> {
    const media = this.#own?.media
    media?.setMuted(isMuted)
    this.#handleMediaChange()
    if (!isMuted && !media?.streams.audio) await media?.start('audio')
  }

  /** Turns the camera on or off. A failure is reported as `problem`. */
  async setCameraOn(isOn: boolean): Promise<void> {
    if (isOn) return this.#own?.media.start('video')
    this.#own?.media.stop('video')
    this.#handleMediaChange()
  }

  /** Clears `current` if that call has ended. */
  dismiss(): void {
    if (this.#current?.state === 'ended') this.#publish(undefined)
  }

  /** Ends this tab's call, and stops ringing here. Closing the client does that too. */
  close(): void {
    this.#closed.abort()
  }

  #checkOnline(): void {
    if (this.#context.connection.type !== 'online') throw new CallError('offline')
  }

  /** Acquires what a call needs, and then has `claim` assign the call to this tab. */
  async #join(
    action: string,
    isVideo: boolean,
    claim: (
      tx: WriteTransaction,
      account: Credentials,
      tab: string,
    ) => Promise<CallState | undefined>,
  ): Promise<void> {
    if (!globalThis.RTCPeerConnection || !navigator.mediaDevices) throw new CallError('unsupported')
    if (this.#own?.action === action) return
    if (this.#own?.call) throw new CallError('busy')
    // An earlier attempt may still be waiting for the user to answer the browser's prompt.
    this.#release()
    const media = new LocalMedia(() => this.#handleMediaChange())
    const released = new AbortController()
    const own: Participation = { tab: crypto.randomUUID(), action, media, released }
    this.#own = own
    const configured = this.#configure(own)
    try {
      await (isVideo ? media.start('audio', 'video') : media.start('audio'))
      await Promise.race([
        configured,
        new Promise((resolve) => setTimeout(resolve, SERVERS_WAIT_MS)),
      ])
      if (this.#own !== own) return
      if (!media.streams.audio) throw new CallError(media.problem ?? 'microphoneMissing')
      setTimeout(() => own.call || this.#release(own), CLAIM_TIMEOUT_MS)
      own.releaseLock = await acquireLock(own.tab)
      const call = await this.#context.update(undefined, async (tx, account) =>
        this.#own === own ? claim(tx, account, own.tab) : undefined,
      )
      if (call?.tab !== own.tab) return
      own.call = call
      this.#show(call)
      this.#context.broadcast({ type: 'call', chat: call.chat })
      configured.catch((error) => this.#fail(own, error))
    } finally {
      if (!own.call || this.#own !== own) this.#release(own)
    }
  }

  #configure(own: Participation): Promise<void> {
    const { signal } = own.released
    const configured = fetchServers(this.#context, signal).then(
      (servers) => {
        // This reports a missing relay before the call begins, if the server is fast enough.
        toConfiguration(servers, this.options.alwaysRelay?.())
        own.servers = servers
        this.#runner.schedule(true)
      },
      (error) => (signal.aborted ? undefined : Promise.reject(error)),
    )
    // The caller handles an error once the user has answered the browser's prompt.
    configured.catch(() => {})
    return configured
  }

  #fail(own: Participation, error: unknown): void {
    const shown = error instanceof CallError ? 'noRelay' : 'failed'
    if (this.#own === own) this.#end('failed', shown).catch(this.#warn)
  }

  async #end(reason: 'hungUp' | 'failed', shown: Call['endReason'] = reason): Promise<void> {
    const [own, call] = [this.#own, this.#own?.call ?? this.#current]
    // The media stops even if the store cannot be written. The lock is kept until the write, so
    // that no other tab ends the call with another reason.
    const releaseLock = own?.releaseLock
    if (own) own.releaseLock = undefined
    this.#finish(shown)
    if (!call) return
    const write = this.#context.update(undefined, async (tx, account) => {
      await markEntryRead(tx, call)
      await updateCall(tx, account, { type: 'end', call, reason }, Date.now())
    })
    await write.finally(releaseLock)
  }

  /** Stops this tab's media, and shows its call as ended. */
  #finish(endReason: Call['endReason']): void {
    const call = this.#own?.call
    this.#release()
    if (call) this.#publish({ ...describe(call), state: 'ended', endReason })
  }

  #release(own = this.#own): void {
    own?.released.abort()
    own?.peer?.close()
    own?.media.stop('audio')
    own?.media.stop('video')
    own?.releaseLock?.()
    if (this.#own === own) this.#own = undefined
  }

  #apply(input: Input): Promise<unknown> {
    return this.#context.store.write(async (tx) => {
      const account = await getMetadata(tx, 'account')
      return account && updateCall(tx, account, input, Date.now())
    })
  }

  /** Makes this tab match the store. Returns the time until that is due again. */
  async #step(): Promise<boolean | number> {
    const own = this.#own?.call && this.#own
    const { call, ended, obstacle, isPaused } = await this.#context.store.read(readCall)
    // This tab has joined or left a call in the meantime.
    if (own !== (this.#own?.call && this.#own)) return true
    if (own) own.isPaused = isPaused
    if (own && call?.tab !== own.tab)
      this.#finish(ended && ended.id === own.call?.id ? ended.reason : 'hungUp')
    else if (own && call) await this.#runMedia(own, call).catch((error) => this.#fail(own, error))
    const input = call && this.#nextInput(call)
    if (call && obstacle) await this.#endByForce(call, obstacle)
    else if (input) await this.#apply(input)
    else this.#show(call)
    if (!call || obstacle || input) return Boolean(call)
    const state = this.#current?.state ?? 'ended'
    const isWaiting = !['connected', 'otherTab', 'ended'].includes(state)
    if (isWaiting && performance.now() >= this.#probeAtMs) {
      this.#probeAtMs = performance.now() + PROBE_INTERVAL_MS / 2
      this.#context.broadcast({ type: 'reconnect' })
    }
    return Math.min(call.deadlineMs - Date.now(), PROBE_INTERVAL_MS)
  }

  async #endByForce(call: CallState, obstacle: 'rejected' | 'hungUp'): Promise<void> {
    if (this.#own?.call) return this.#end('hungUp', obstacle)
    await this.#apply({ type: 'end', call, reason: 'hungUp' })
  }

  #nextInput(call: CallState): Input | undefined {
    const nowMs = Date.now()
    if (this.#own?.peer?.isConnected) {
      const isDue = Math.abs(nowMs - (call.connected?.lastMs ?? 0)) >= HEARTBEAT_INTERVAL_MS / 2
      return isDue ? { type: 'connected', call } : undefined
    }
    if (nowMs >= call.deadlineMs) return { type: 'timer' }
    const { tab } = call
    if (!tab)
      return call.phase === 'invited' && this.#context.isCaughtUp
        ? { type: 'ring', call }
        : undefined
    if (tab !== this.#own?.tab && tab !== this.#watched?.tab) this.#watch(tab)
    const hasClosed = this.#watched?.tab === tab && this.#watched.hasClosed
    return hasClosed ? { type: 'end', call, reason: 'hungUp' } : undefined
  }

  /** Notices when another tab closes, reloads or crashes. */
  #watch(tab: string): void {
    const watched: { tab: string; hasClosed?: boolean } = { tab }
    this.#watched = watched
    void acquireLock(tab).then((release) => {
      release()
      watched.hasClosed = true
      this.#runner.schedule(true)
    })
  }

  async #runMedia(own: Participation, call: CallState): Promise<void> {
    own.call = call
    // The connection gathers addresses, so it must not exist until the callee has accepted.
    if (call.phase !== 'accepted' && call.phase !== 'paired') return
    const { servers } = own
    if (!servers) return
    own.peer ??= new Peer({
      isCaller: call.isOutgoing,
      configuration: () => toConfiguration(servers, this.options.alwaysRelay?.()),
      media: own.media,
      send: (signal) => void this.#apply({ type: 'send', call, signal }).catch(this.#warn),
      onChange: () => this.#runner.schedule(true),
      onEnded: (reason) => void this.#end(reason).catch(this.#warn),
    })
    if (call.received.length === 0) return
    const signals = await this.#context.store.write((tx) => takeSignals(tx, own.tab))
    for (const signal of signals) own.peer.receive(signal)
  }

  #handleMediaChange(): void {
    this.#own?.peer?.updateMedia()
    if (this.#own?.call) this.#show(this.#own.call)
  }

  #show(call: CallState | undefined): void {
    const own = this.#own
    const isShown = this.#current?.id === call?.id
    if (own?.call) this.#publish(describeOwn(own, own.call))
    // This tab is about to join the call, or has just ended it.
    else if (call?.tab && (call.tab === own?.tab || (isShown && this.#current?.endReason))) return
    else if (call?.tab) this.#publish({ ...describe(call), state: 'otherTab' })
    // A call that an earlier tab has stored as ringing may have ended since.
    else if (call?.phase === 'ringing' && (isShown || this.#context.isCaughtUp))
      this.#publish({ ...describe(call), state: 'ringing' })
    else if (this.#current?.state !== 'ended') this.#publish(undefined)
  }

  #publish(call: Call | undefined): void {
    const old = this.#current
    const keys = Object.keys({ ...old, ...call }) as (keyof Call)[]
    if (keys.every((key) => old?.[key] === call?.[key])) return
    this.#current = call
    // An exception in a listener must not be mistaken for a failure of the store.
    for (const listener of this.#listeners) queueMicrotask(listener)
  }
}

/** Waits for a tab's lock, and returns a function that releases it. */
function acquireLock(tab: string): Promise<() => void> {
  return new Promise((resolve, reject) => {
    const hold = () => new Promise<void>((release) => resolve(release))
    navigator.locks.request(`roost-call-${tab}`, hold).catch(reject)
  })
}

function describe({ id, chat, isOutgoing, isVideo, isEncrypted, connected }: CallState) {
  return { id, chat, isOutgoing, isVideo, isEncrypted, connectedAtMs: connected?.firstMs }
}

function describeOwn({ media, peer, isPaused }: Participation, call: CallState): Call {
  const interrupted = call.connected ? 'reconnecting' : 'connecting'
  const progress = call.connected && peer?.isConnected ? 'connected' : interrupted
  const states = { invited: 'calling', ringing: 'ringing' } as const
  return {
    ...describe(call),
    state: call.phase === 'invited' || call.phase === 'ringing' ? states[call.phase] : progress,
    isMuted: media.isMuted || !media.streams.audio,
    isPeerMuted: peer?.remote.isMuted,
    localVideo: media.streams.video,
    remoteVideo: peer?.remote.isCameraOn ? peer.streams.video : undefined,
    remoteAudio: peer?.streams.audio,
    problem: isPaused ? 'paused' : media.problem,
  }
}
