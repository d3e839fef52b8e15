/**
 * The WebRTC connection of a call (RFC 9429).
 *
 * Only the callee makes offers, so offers never collide. Audio and video are both negotiated at the
 * start, and a camera is switched with `replaceTrack`. A data channel reports mute and camera, and
 * closes with the other side's tab, without the server's help.
 */

import type { Negotiation } from '../core/call_state.js'
import type { LocalMedia, MediaKind } from './local_media.js'

const KINDS: MediaKind[] = ['audio', 'video']
/** Time for which candidates are collected into one signal. */
const CANDIDATE_DELAY_MS = 100
/** Interval between checks of the connection. A shorter interruption often ends by itself. */
const CHECK_INTERVAL_MS = 2_000
/** Time after an unanswered offer, and after an answer, until the callee restarts ICE. */
const RESTART_AFTER_MS = { offer: 25_000, answer: 10_000 }

export interface PeerOptions {
  isCaller: boolean
  /** Called whenever addresses are gathered, because the user can decide to hide them. */
  configuration: () => RTCConfiguration
  media: LocalMedia
  send: (signal: Negotiation) => void
  /** Called when a public field may have changed. */
  onChange: () => void
  onEnded: (reason: 'hungUp' | 'failed') => void
}

export class Peer {
  /** A stream with one track for each kind. */
  readonly streams: Partial<Record<MediaKind, MediaStream>> = {}
  /** The other side's state. */
  remote = { isMuted: false, isCameraOn: false }
  readonly #connection: RTCPeerConnection
  readonly #channel: RTCDataChannel
  readonly #timer: ReturnType<typeof setInterval>
  #candidates: string[] = []
  #operations = Promise.resolve()
  #round = 0
  #restartAtMs = Infinity
  #isClosed = false

  constructor(private readonly options: PeerOptions) {
    const connection = new RTCPeerConnection(options.configuration())
    this.#connection = connection
    this.#timer = setInterval(() => this.#check(), CHECK_INTERVAL_MS)
    connection.onconnectionstatechange = options.onChange
    connection.onicecandidate = ({ candidate }) => this.#queueCandidate(candidate?.candidate)
    connection.ontrack = ({ track }) => {
      this.streams[track.kind as MediaKind] ??= new MediaStream([track])
    }
    if (!options.isCaller) for (const kind of KINDS) connection.addTransceiver(kind)
    this.#channel = connection.createDataChannel('state', { negotiated: true, id: 0 })
    this.#channel.onopen = () => this.updateMedia()
    this.#channel.onmessage = ({ data }) => {
      this.remote = { isMuted: `${data}`.includes('m'), isCameraOn: `${data}`.includes('c') }
      options.onChange()
    }
    this.#channel.onclose = () => {
      const isDown = ['disconnected', 'failed'].includes(connection.connectionState)
      if (!this.#isClosed) options.onEnded(isDown ? 'failed' : 'hungUp')
    }
    if (!options.isCaller) this.#enqueue(() => this.#offer())
  }

  get isConnected(): boolean {
    return this.#connection.connectionState === 'connected'
  }

  receive(signal: Negotiation): void {
    this.#enqueue(async () => {
      const connection = this.#connection
      if (signal.type === 'candidates') {
        // A candidate from before a restart is rejected, and the others are still needed.
        for (const candidate of signal.candidates)
          await connection.addIceCandidate({ candidate, sdpMLineIndex: 0 }).catch(() => {})
      } else if (signal.type === 'offer') {
        await connection.setRemoteDescription(signal)
        await this.#describe('answer', signal.round)
      } else if (signal.round === this.#round && connection.signalingState !== 'stable') {
        await connection.setRemoteDescription(signal)
        this.#restartAtMs = performance.now() + RESTART_AFTER_MS.answer
      }
    })
  }

  /** Sends the current tracks and state of the local media. */
  updateMedia(): void {
    this.#enqueue(() => this.#attachMedia())
  }

  close(): void {
    this.#isClosed = true
    clearInterval(this.#timer)
    this.#connection.close()
  }

  async #attachMedia(): Promise<void> {
    const { streams, isMuted } = this.options.media
    for (const kind of KINDS) {
      const all = this.#connection.getTransceivers()
      const transceiver = all.find(({ receiver }) => receiver.track.kind === kind)
      if (!transceiver) continue
      transceiver.direction = 'sendrecv'
      await transceiver.sender.replaceTrack(streams[kind]?.getTracks()[0] ?? null)
    }
    if (this.#channel.readyState === 'open')
      this.#channel.send(`${isMuted || !streams.audio ? 'm' : '-'}${streams.video ? 'c' : '-'}`)
  }

  #offer(): Promise<void> {
    this.#restartAtMs = performance.now() + RESTART_AFTER_MS.offer
    return this.#describe('offer', ++this.#round)
  }

  async #describe(type: 'offer' | 'answer', round: number): Promise<void> {
    const connection = this.#connection
    if (round > 1) connection.setConfiguration(this.options.configuration())
    await this.#attachMedia()
    const description = await (type === 'offer'
      ? connection.createOffer({ iceRestart: round > 1 })
      : connection.createAnswer())
    await connection.setLocalDescription(description)
    this.options.send({ type, sdp: description.sdp ?? '', round })
  }

  #queueCandidate(candidate: string | undefined): void {
    if (!candidate || this.#candidates.push(candidate) > 1) return
    const send = async () =>
      this.options.send({ type: 'candidates', candidates: this.#candidates.splice(0) })
    setTimeout(() => this.#enqueue(send), CANDIDATE_DELAY_MS)
  }

  /** Restarts ICE while the connection is down. The callee notices the caller's outage too. */
  #check(): void {
    if (this.isConnected) {
      if (this.#connection.signalingState === 'stable') this.#restartAtMs = 0
      return
    }
    if (!this.options.isCaller && performance.now() >= this.#restartAtMs)
      this.#enqueue(() => this.#offer())
  }

  #enqueue(operation: () => Promise<void>): void {
    this.#operations = this.#operations
      .then(() => (this.#isClosed ? undefined : operation()))
      .catch(({ name }: Error) => {
        if (this.#isClosed) return
        // The message can quote the session description.
        console.warn(`Roost: negotiating a call failed with ${name}`)
        this.options.onEnded('failed')
      })
  }
}
