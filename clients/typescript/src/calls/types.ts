/** The values that `Calls` exchanges with the app. */

import type { EndReason } from '../core/call_state.js'
import { RoostError } from '../core/errors.js'

/** A snapshot of this device's call. */
export interface Call {
  /** The id of the call's entry in the chat. It changes if two users call each other at once. */
  id: string
  /** The other user. */
  chat: string
  isOutgoing: boolean
  /** Whether it was started as a video call. Either side can turn its camera on or off. */
  isVideo: boolean
  /** If not, the server could have redirected the media to itself. Always show it. */
  isEncrypted: boolean
  /**
   * - `calling`: none of the callee's devices rings yet.
   * - `ringing`: this device rings or, if `isOutgoing`, one of the callee's does.
   * - `connecting`, `connected`, `reconnecting`: the callee has accepted.
   * - `otherTab`: the call runs in another tab of this browser.
   * - `ended`: the call ran in this tab. It stays until `dismiss` or the next call.
   */
  state: 'calling' | 'ringing' | 'connecting' | 'connected' | 'reconnecting' | 'otherTab' | 'ended'
  /** Set once it has ended. With `rejected`, the entry's `status` has the server's reason. */
  endReason?: EndReason | 'answeredElsewhere' | 'rejected' | 'noRelay'
  /** Time at which it first connected, in milliseconds since the Unix epoch. */
  connectedAtMs?: number
  /** Set while the call runs in this tab. */
  isMuted?: boolean
  isPeerMuted?: boolean
  /** The user's own picture, while their camera is on. */
  localVideo?: MediaStream
  /** The other user's picture, while their camera is on. */
  remoteVideo?: MediaStream
  /** Play it in an element of its own: a `<video>` is silent until it has a picture. */
  remoteAudio?: MediaStream
  /**
   * Something that the user should fix: the call lacks the camera or the microphone, or cannot ring
   * or reconnect while its chat is `paused`.
   */
  problem?: DeviceProblem | 'paused'
}

/** The user or the system has denied access, there is no such device, or it does not start. */
export type DeviceProblem = `${'microphone' | 'camera'}${'Denied' | 'Missing' | 'Unavailable'}`

/** The reason why a call cannot be started or accepted. */
export type CallProblem =
  | DeviceProblem
  /** The runtime has no WebRTC, or the page is not a secure context. */
  | 'unsupported'
  | 'offline'
  /** This device already has a call. */
  | 'busy'
  /** The chat waits for `approveEncryptionChange`. */
  | 'paused'
  /** `alwaysRelay` is set, but the operator has configured no TURN server. */
  | 'noRelay'

/** A call cannot be started or accepted. */
export class CallError extends RoostError {
  override name = 'CallError'
  constructor(readonly problem: CallProblem) {
    super(`the call is not possible: ${problem}`)
  }
}
