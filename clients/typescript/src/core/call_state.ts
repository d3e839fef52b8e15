/**
 * The signaling of calls, as a pure state machine for one device. See "Calls" in
 * `docs/reference/protocol.md`. Times are milliseconds since the Unix epoch on the device's clock.
 *
 * A device has at most one call. The caller's device decides every race: it pairs with the first
 * device that accepts, unless another has ended the call first. Every phase has a deadline, so a
 * call ends even if the other side has crashed.
 */

/** Time for which a call rings. */
export const RING_TIMEOUT_MS = 60_000
/** Time in which an accepted call must connect. */
const CONNECT_TIMEOUT_MS = 30_000
/** Time in which a call that has lost its connection must regain it. */
const RECONNECT_TIMEOUT_MS = 60_000
/** Maximum interval between the `connected` inputs of a connected call. */
export const HEARTBEAT_INTERVAL_MS = 10_000
/** Maximum number of signals that wait for the call's tab. Further ones are dropped. */
const RECEIVED_MAX = 64

/** The reason in an `End` signal; see `calls.proto`. */
export type EndReason = 'hungUp' | 'declined' | 'busy' | 'unanswered' | 'failed' | 'superseded'

/** A signal for the WebRTC connection. */
export type Negotiation =
  | { type: 'offer' | 'answer'; sdp: string; round: number }
  | { type: 'candidates'; candidates: string[] }

/** See `Signal` in `calls.proto`. */
export type Signal =
  | Negotiation
  | { type: 'ringing' }
  | { type: 'selection'; device: number }
  | { type: 'end'; reason: EndReason; durationMs: number }

/** Identifies a call. */
export interface CallKey {
  /** The id of the invitation. */
  id: string
  /** The other user. */
  chat: string
}

export interface Invitation extends CallKey {
  isVideo: boolean
  /** Whether the call accepts only encrypted signals. */
  isEncrypted: boolean
}

/** A device's call. */
export interface CallState extends Invitation {
  isOutgoing: boolean
  /**
   * - `invited`: nothing rings yet.
   * - `ringing`: this device rings or, if it is the caller's, one of the callee's does.
   * - `accepted`: the user has accepted here, and the caller has yet to select a device.
   * - `paired`: this device and `peerDevice` connect, or are connected.
   */
  phase: 'invited' | 'ringing' | 'accepted' | 'paired'
  deadlineMs: number
  /** Identifies the tab that has started or accepted the call. */
  tab?: string
  /** The caller's device, or the callee's that the caller has selected. */
  peerDevice?: number
  /** The callee's simultaneous call, which replaces this one if they are busy with it. */
  rival?: CallState
  /** The first and the last time at which the media was known to flow. */
  connected?: { firstMs: number; lastMs: number }
  /** The signals that the call's tab has yet to take. */
  received: Negotiation[]
}

/** The end of a device's call. */
export interface EndedCall {
  id: string
  reason: EndReason | 'answeredElsewhere'
}

interface InvitationInput {
  type: 'invitation'
  call: Invitation
  device: number
  /** The time at which the caller gives up. */
  deadlineMs: number
  /** Whether the user wants calls from this chat. */
  mayRing: boolean
}

interface SignalInput {
  type: 'signal'
  call: CallKey
  signal: Signal
  /** The sender, which is another device of this user if `isOwn`. */
  from: { isOwn: boolean; device: number }
  isEncrypted: boolean
}

export type Input =
  | InvitationInput
  | SignalInput
  | { type: 'start'; call: Invitation; tab: string }
  | { type: 'accept'; call: CallKey; tab: string }
  | { type: 'send'; call: CallKey; signal: Negotiation }
  | { type: 'end'; call: CallKey; reason: 'hungUp' | 'failed' }
  /** The device has read its queue to the end, so the call is not known to be over. */
  | { type: 'ring'; call: CallKey }
  | { type: 'connected'; call: CallKey }
  | { type: 'timer' }

export type Effect =
  | { type: 'send'; call: CallKey; signal: Signal }
  /** The call does not ring here, or no longer does, and nobody is known to have answered. */
  | { type: 'missed'; call: CallKey }
  | ({ type: 'ended' } & EndedCall)

/** The next state, followed by the effects. The state is the same object if it is unchanged. */
type Step = [CallState | undefined, ...Effect[]]

/** Applies an input to the state of the device with the number `ownDevice`. */
export function step(
  call: CallState | undefined,
  input: Input,
  ownDevice: number,
  nowMs: number,
): Step {
  // A tab that was suspended can report late that its media still flows.
  if (call && nowMs >= call.deadlineMs && input.type !== 'connected') {
    const [, ...effects] = expire(call, nowMs)
    const [next, ...later] = step(undefined, input, ownDevice, nowMs)
    return [next, ...effects, ...later]
  }
  if (input.type === 'invitation') return handleInvitation(call, input, nowMs)
  if (input.type === 'start') {
    const started = { ...input.call, tab: input.tab, isOutgoing: true, received: [] }
    return [call ?? { ...started, phase: 'invited', deadlineMs: nowMs + RING_TIMEOUT_MS }]
  }
  if (call && input.type === 'signal' && isOver(call.rival, input))
    return [{ ...call, rival: undefined }]
  if (input.type === 'timer' || call?.id !== input.call.id || call.chat !== input.call.chat)
    return [call]
  switch (input.type) {
    case 'signal':
      return handleSignal(call, input, ownDevice, nowMs)
    case 'ring':
      if (call.tab || call.phase !== 'invited') return [call]
      return [{ ...call, phase: 'ringing' }, send(call, { type: 'ringing' })]
    case 'accept':
      return [call.tab ? call : accept(call, input.tab, nowMs)]
    case 'send':
      return [call, send(call, input.signal)]
    case 'connected': {
      const connected = { firstMs: call.connected?.firstMs ?? nowMs, lastMs: nowMs }
      return [{ ...call, connected, deadlineMs: nowMs + RECONNECT_TIMEOUT_MS }]
    }
    case 'end':
      return end(call, call.tab ? input.reason : 'declined', nowMs)
  }
}

function handleInvitation(
  call: CallState | undefined,
  input: InvitationInput,
  nowMs: number,
): Step {
  const { device: peerDevice, deadlineMs, mayRing } = input
  const base = { ...input.call, isOutgoing: false, peerDevice, deadlineMs, received: [] }
  const invited: CallState = { ...base, phase: 'invited' }
  if (nowMs >= deadlineMs) return [call, missed(invited)]
  const isSameChat = call?.chat === invited.chat
  if (call && isSameChat && isCalling(call)) {
    // The users are calling each other, and the lower id wins. The other call may be over already,
    // so it is accepted only once its caller has responded to this one.
    if (invited.id < call.id) return [{ ...call, rival: invited }, missed(invited)]
    return [call, sendEnd(invited, 'busy')]
  }
  if (!mayRing) return [call, missed(invited)]
  if (!call) return [invited]
  // A call that has not rung yet may be over, or the app may not support calls.
  if (!call.tab && call.phase === 'invited') return [invited, missed(call)]
  // The other user has lost the call, and calls back. While it works, the invitation may be a late
  // one from another of their devices.
  const isDown = call.connected && nowMs > call.connected.lastMs + HEARTBEAT_INTERVAL_MS
  if (isSameChat && (isDown || call.peerDevice === peerDevice)) {
    const [, ...effects] = end(call, 'hungUp', nowMs)
    return [invited, ...effects]
  }
  return [call, sendEnd(invited, 'busy')]
}

function handleSignal(
  call: CallState,
  { signal, from, isEncrypted }: SignalInput,
  ownDevice: number,
  nowMs: number,
): Step {
  if (call.isEncrypted && !isEncrypted) return [call]
  if (from.isOwn) {
    const hasResponded = signal.type === 'offer' || signal.type === 'end'
    return hasResponded && !call.tab ? stop(call, 'answeredElsewhere') : [call]
  }
  if (from.device !== (call.peerDevice ?? from.device)) return [call]
  const deadlineMs = nowMs + CONNECT_TIMEOUT_MS
  switch (signal.type) {
    case 'ringing':
      return [isCalling(call) ? { ...call, phase: 'ringing' } : call]
    case 'selection':
      if (call.isOutgoing || call.phase === 'paired') return [call]
      if (call.phase === 'accepted' && signal.device === ownDevice)
        return [{ ...call, phase: 'paired', deadlineMs }]
      return stop(call, 'answeredElsewhere')
    case 'end':
      if (call.tab && call.rival?.peerDevice === from.device && signal.reason === 'busy')
        return [accept(call.rival, call.tab, nowMs), sendEnd(call, 'superseded')]
      // Another of the callee's devices may have accepted, and waits for the caller's decision.
      return isCalling(call) ? end(call, signal.reason, nowMs) : stop(call, signal.reason)
    case 'offer':
    case 'answer':
    case 'candidates': {
      if (isCalling(call) && signal.type === 'offer')
        return [
          {
            ...call,
            phase: 'paired',
            peerDevice: from.device,
            rival: undefined,
            deadlineMs,
            received: [signal],
          },
          send(call, { type: 'selection', device: from.device }),
        ]
      const isExpected =
        call.phase === 'paired' && signal.type !== (call.isOutgoing ? 'answer' : 'offer')
      if (!isExpected || call.received.length >= RECEIVED_MAX) return [call]
      return [{ ...call, received: [...call.received, signal] }]
    }
  }
}

const isCalling = ({ isOutgoing, phase }: CallState): boolean => isOutgoing && phase !== 'paired'

/** Whether a signal from its caller has decided a call. */
const isOver = (call: CallKey | undefined, { call: key, signal, from }: SignalInput): boolean =>
  call?.id === key.id &&
  call.chat === key.chat &&
  !from.isOwn &&
  (signal.type === 'end' || signal.type === 'selection')

function accept(call: CallState, tab: string, nowMs: number): CallState {
  return { ...call, tab, phase: 'accepted', deadlineMs: nowMs + CONNECT_TIMEOUT_MS }
}

function expire(call: CallState, nowMs: number): Step {
  if (!call.tab) return [...stop(call, 'unanswered'), missed(call)]
  return end(call, isCalling(call) ? 'unanswered' : 'failed', nowMs)
}

/** Ends a call, and tells the other devices. */
function end(call: CallState, reason: EndReason, nowMs: number): Step {
  const { connected } = call
  // The call's tab may have closed long ago.
  const durationMs =
    connected && Math.min(nowMs, connected.lastMs + HEARTBEAT_INTERVAL_MS) - connected.firstMs
  return [...stop(call, reason), sendEnd(call, reason, durationMs)]
}

/** Ends a call on this device only. */
const stop = ({ id }: CallKey, reason: EndedCall['reason']): Step => [
  undefined,
  { type: 'ended', id, reason },
]

const send = (call: CallKey, signal: Signal): Effect => ({ type: 'send', call, signal })

const sendEnd = (call: CallKey, reason: EndReason, durationMs = 0): Effect =>
  send(call, { type: 'end', reason, durationMs: Math.max(Math.round(durationMs), 0) })

const missed = (call: CallKey): Effect => ({ type: 'missed', call })
