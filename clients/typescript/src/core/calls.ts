/**
 * Runs the signaling of calls in the store. The state, the signals to send and the call's entry
 * change in one transaction, so all tabs agree, and a crash loses no signal.
 */

import { create, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import { SignalSchema, EndReason as WireReason } from '../gen/roost/calls/v1/calls_pb.js'
import { type Envelope, Kind } from '../gen/roost/v1/messaging_pb.js'
import { tryDecode } from './body.js'
import {
  type CallEntry,
  getCallEntry,
  mergeEntry,
  toCallContent,
  toEntryUpdate,
} from './call_entry.js'
import {
  type CallKey,
  type CallState,
  type EndReason,
  type Input,
  RING_TIMEOUT_MS,
  type Signal,
  step,
} from './call_state.js'
import { encryptionOf } from './encryption.js'
import { CALL_SIGNAL_PREFIX, isGroup } from './ids.js'
import { getOrCreateChat, newestFirst, nextLocalId } from './messages.js'
import {
  type ChatRow,
  type Credentials,
  getMetadata,
  type MessageRow,
  type ReadTransaction,
  setMetadata,
  type WriteTransaction,
} from './store.js'

/** Time to live of the signals that matter only while the call does. */
const SIGNAL_TTL_MS = 60_000
/** Maximum number of messages to scan for a call's entry. */
const ENTRY_SCAN_MAX = 500

const REASONS: Record<EndReason, WireReason> = {
  hungUp: WireReason.HUNG_UP,
  declined: WireReason.DECLINED,
  busy: WireReason.BUSY,
  unanswered: WireReason.UNANSWERED,
  failed: WireReason.FAILED,
  superseded: WireReason.SUPERSEDED,
}

type SignalInit = MessageInitShape<typeof SignalSchema>

/** Applies an input to the device's call, and returns the new state. */
export async function updateCall(
  tx: WriteTransaction,
  { device }: Credentials,
  input: Input,
  nowMs: number,
): Promise<CallState | undefined> {
  const old = await getMetadata(tx, 'call')
  const [call, ...effects] = step(old, input, device, nowMs)
  if (call && call !== old) setMetadata(tx, 'call', call)
  if (old && !call) tx.delete('metadata', 'call')
  for (const effect of effects) {
    if (effect.type === 'send') await enqueueSignal(tx, effect.call, effect.signal, nowMs)
    else if (effect.type === 'missed') await updateEntry(tx, effect.call, { outcome: 'missed' })
    else setMetadata(tx, 'endedCall', { id: effect.id, reason: effect.reason })
  }
  return call
}

/** Handles a message that has just been stored, if it is another user's invitation. */
export async function handleInvitation(
  tx: WriteTransaction,
  account: Credentials,
  { id, chat, content, isOwn, isImported, isEncrypted = false }: MessageRow,
  { urgent, device, sentAtMs, acceptedMs }: Envelope,
  nowMs: number,
): Promise<void> {
  const entry = getCallEntry(content)
  if (!entry || entry.outcome || isOwn) return
  const row = await getOrCreateChat(tx, chat)
  const isLive = urgent && !isImported && !isGroup(chat)
  // Encryption authenticates the first time, and the sender cannot choose the second.
  const startMs = Math.min(Number(sentAtMs), Number(acceptedMs))
  const offsetMs = (await getMetadata(tx, 'clockOffsetMs')) ?? 0
  const deadlineMs =
    isLive && trustOf(account, row, isEncrypted) === 'trusted'
      ? Math.min(startMs - offsetMs, nowMs) + RING_TIMEOUT_MS
      : 0
  const { isBlocked, isContact } = (await tx.get('profiles', chat)) ?? {}
  const isRemovedContact = row.state?.accepted?.isSet === false && !isContact
  const mayRing = !(
    row.isMessageRequest ||
    isRemovedContact ||
    isBlocked ||
    row.state?.muted?.isSet
  )
  const call = { id, chat, isVideo: entry.isVideo, isEncrypted }
  await updateCall(tx, account, { type: 'invitation', call, device, deadlineMs, mayRing }, nowMs)
}

/** Handles a signal from a chat's other user, or from another device of this user. */
export async function handleSignal(
  tx: WriteTransaction,
  account: Credentials,
  chat: string,
  { from, device, body }: Envelope,
  isEncrypted: boolean,
  nowMs: number,
): Promise<void> {
  const decoded = decodeSignal(body)
  const trust = trustOf(account, await getOrCreateChat(tx, chat), isEncrypted)
  if (!decoded || trust === 'forged' || isGroup(chat)) return
  const { id, signal } = decoded
  const [call, update] = [{ id, chat }, toEntryUpdate(signal)]
  // A device that the user has not approved can end a call, but must not join one.
  if (trust === 'paused' && !update) return
  if (update) await updateEntry(tx, call, update)
  const sender = { isOwn: from === account.user, device }
  await updateCall(tx, account, { type: 'signal', call, signal, from: sender, isEncrypted }, nowMs)
}

/** Returns the message that stands for a call, unless it was deleted or is far back. */
export async function findEntry(
  tx: ReadTransaction,
  { id, chat }: CallKey,
): Promise<MessageRow | undefined> {
  let remaining = ENTRY_SCAN_MAX
  for await (const message of newestFirst(tx, chat)) {
    if (message.id === id) return message
    if (--remaining === 0) break
  }
  return undefined
}

function trustOf(account: Credentials, chat: ChatRow, isEncrypted: boolean) {
  const encryption = encryptionOf(account, chat)
  if (encryption === 'off' || encryption === 'unknown') return 'trusted'
  // The server could have written plaintext.
  return !isEncrypted ? 'forged' : encryption === 'on' ? 'trusted' : 'paused'
}

async function updateEntry(
  tx: WriteTransaction,
  call: CallKey,
  update: Omit<CallEntry, 'isVideo'>,
): Promise<void> {
  const message = await findEntry(tx, call)
  const entry = message && getCallEntry(message.content)
  if (!entry) return
  tx.put('messages', { ...message, content: toCallContent(mergeEntry(entry, update)) })
  // An invitation that is still queued must not ring any more.
  const row = await tx.get('outbox', [call.chat, message.localId])
  if (row?.isUrgent) tx.put('outbox', { ...row, isUrgent: false })
}

async function enqueueSignal(
  tx: WriteTransaction,
  call: CallKey,
  signal: Signal,
  nowMs: number,
): Promise<void> {
  const chat = await getOrCreateChat(tx, call.chat)
  const localId = nextLocalId(chat, nowMs)
  tx.put('chats', chat)
  const update = toEntryUpdate(signal)
  tx.put('outbox', {
    to: chat.id,
    localId,
    id: CALL_SIGNAL_PREFIX + localId,
    kind: Kind.DATA,
    body: encodeSignal(call.id, signal),
    // A device that is offline now needs the outcome, or it would show the call as missed.
    ...(!update && { ttlMs: SIGNAL_TTL_MS, staleAtMs: nowMs + SIGNAL_TTL_MS }),
  })
  if (update) await updateEntry(tx, call, update)
}

export function encodeSignal(call: string, signal: Signal): Uint8Array {
  const value = signal.type === 'end' ? { ...signal, reason: REASONS[signal.reason] } : signal
  const message = create(SignalSchema, { call, signal: { case: signal.type, value } } as SignalInit)
  return toBinary(SignalSchema, message)
}

/** Returns nothing for a signal that is malformed, or that only a newer SDK knows. */
export function decodeSignal(body: Uint8Array): { id: string; signal: Signal } | undefined {
  const { call: id = '', signal } = tryDecode(SignalSchema, body) ?? {}
  if (!signal?.case) return undefined
  const { $typeName: _, $unknown: __, ...fields } = signal.value
  if (signal.case !== 'end') return { id, signal: { ...fields, type: signal.case } as Signal }
  const { durationMs, reason: code } = signal.value
  const reason = (Object.keys(REASONS) as EndReason[]).find((it) => REASONS[it] === code)
  return { id, signal: { type: 'end', reason: reason ?? 'hungUp', durationMs } }
}
