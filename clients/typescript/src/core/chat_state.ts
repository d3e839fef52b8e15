/**
 * The state of a chat that all of the user's devices share. It is a state-based CRDT; see "Chat
 * state" in `docs/reference/protocol.md`.
 */

import type { MessageInitShape } from '@bufbuild/protobuf'
import type { ChatState, ChatStateSchema } from '../gen/roost/v1/messaging_pb.js'
import { isAddress, isGroup } from './ids.js'
import { deleteMessage, getOrCreateChat } from './messages.js'
import { covers, fromWire, toWire } from './session.js'
import {
  type ChatRow,
  type Flag,
  getMetadata,
  type MessageRow,
  type SharedState,
  setMetadata,
  updateProfile,
  type WriteTransaction,
} from './store.js'
import { downloadWithheld } from './transfer_state.js'

const FLAGS = ['pinned', 'muted', 'archived', 'accepted', 'deleted'] as const
/** Number of messages that one transaction examines when a chat is cleared. */
const CLEAR_STEP_SIZE = 500
/** Tolerated difference between the clocks of the user's devices. */
const CLOCK_SKEW_MARGIN_MS = 300_000

/**
 * Returns a flag that replaces `old` in a merge. `nowMs` is this device's time, which may be wrong.
 */
export async function flagAfter(
  tx: WriteTransaction,
  old: Flag | undefined,
  isSet: boolean,
  nowMs: number,
): Promise<Flag> {
  const serverTimeMs = nowMs + ((await getMetadata(tx, 'clockOffsetMs')) ?? 0)
  return { isSet, changedMs: Math.max(serverTimeMs, (old?.changedMs ?? -1) + 1) }
}

/** Returns the fields of `other` that win a merge with `state`. */
export function newerFields(state: SharedState = {}, other: SharedState = {}): SharedState {
  const newer: SharedState = {}
  const rank = (flag?: Flag): number => (flag ? flag.changedMs * 2 + Number(flag.isSet) : -1)
  for (const name of FLAGS) if (rank(other[name]) > rank(state[name])) newer[name] = other[name]
  const [old, cursor] = [state.clearedEntries, other.clearedEntries]
  if (cursor && !(old && covers(old, cursor))) newer.clearedEntries = cursor
  if ((other.clearedSentMs ?? 0) > (state.clearedSentMs ?? 0))
    newer.clearedSentMs = other.clearedSentMs
  return newer
}

/** Merges a state that the server may not have yet. The caller stores `chat`. */
export async function changeState(
  tx: WriteTransaction,
  chat: ChatRow,
  state: SharedState,
): Promise<void> {
  if ((await mergeState(tx, chat, state)) && isAddress(chat.id))
    await addPending(tx, 'unsyncedChats', chat.id)
}

/** Merges states from the server. */
export async function applyStates(tx: WriteTransaction, states: ChatState[]): Promise<void> {
  for (const state of states) {
    const chat = await getOrCreateChat(tx, state.chat)
    if (await mergeState(tx, chat, fromWireState(state))) tx.put('chats', chat)
  }
}

/** Records that the user wants a chat's messages. The caller stores `chat`. */
export async function acceptChat(
  tx: WriteTransaction,
  chat: ChatRow,
  nowMs: number,
): Promise<void> {
  const accepted = chat.state?.accepted
  // The profile also changes when an XMPP client removes the contact.
  if (!isGroup(chat.id) && !(accepted?.isSet && (await tx.get('profiles', chat.id))?.isContact))
    await changeState(tx, chat, { accepted: await flagAfter(tx, accepted, true, nowMs) })
  await endRequest(tx, chat)
}

/**
 * Like `acceptChat`, for an action on another device. It does not undo the removal of a contact,
 * which may be newer.
 */
export async function inferAcceptance(tx: WriteTransaction, chat: ChatRow): Promise<void> {
  if (!isGroup(chat.id)) await changeState(tx, chat, { accepted: { isSet: true, changedMs: 0 } })
  await endRequest(tx, chat)
}

/** Makes a message request an ordinary chat. The caller stores `chat`. */
export async function endRequest(tx: WriteTransaction, chat: ChatRow): Promise<void> {
  const wasRequest = chat.isMessageRequest
  chat.isMessageRequest = false
  if (!wasRequest) return
  // The server learns from a read mark that a group was accepted, even if there is nothing to read.
  if (isGroup(chat.id)) chat.readPosition ??= { queuePosition: { incarnation: 0, seq: 0 } }
  // The marks so far were private.
  chat.needsReadMark = chat.readPosition !== undefined
  await downloadWithheld(tx, chat)
}

/** Records that the user has cleared or deleted a chat, so that the other devices follow. */
export async function markCleared(
  tx: WriteTransaction,
  id: string,
  isDeletion: boolean,
  nowMs: number,
): Promise<void> {
  const chat = await getOrCreateChat(tx, id)
  const { deleted, pinned, archived } = chat.state ?? {}
  await changeState(tx, chat, {
    deleted: await flagAfter(tx, deleted, isDeletion, nowMs),
    ...(isDeletion && {
      pinned: await flagAfter(tx, pinned, false, nowMs),
      archived: await flagAfter(tx, archived, false, nowMs),
    }),
    clearedEntries: (await getMetadata(tx, 'cursor')) ?? (await getMetadata(tx, 'previousCursor')),
    // Both are the server's times. This device's clock could cover future messages.
    clearedSentMs: Math.max(chat.lastSentMs ?? 0, (await getMetadata(tx, 'firstSessionMs')) ?? 0),
  })
  chat.timestampMs ||= nowMs
  tx.put('chats', isDeletion ? { ...chat, draft: undefined } : chat)
}

/** Whether the user has cleared the chat, on any device, after this message. */
export function hasCleared({ state = {} }: ChatRow, message: MessageRow): boolean {
  const { deleted, clearedEntries, clearedSentMs = 0 } = state
  if (!deleted) return false
  if (message.isOwn) return !!message.messageRef && (message.sentAtMs ?? Infinity) <= clearedSentMs
  const position = message.queuePosition
  // After a restore, a new message can have a lower position than an old one.
  return (
    !!(position && clearedEntries && covers(clearedEntries, position)) &&
    message.timestampMs - CLOCK_SKEW_MARGIN_MS <= deleted.changedMs
  )
}

/** Schedules the deletion of a chat's cleared messages. The caller stores `chat`. */
export async function scheduleClearing(tx: WriteTransaction, chat: ChatRow): Promise<void> {
  chat.clearingFrom = 0
  await addPending(tx, 'clearingChats', chat.id)
}

/**
 * Deletes a bounded number of a chat's messages, oldest first, up to the local id `upTo`. Returns
 * true once none of them remain.
 */
export async function clearChatStep(
  tx: WriteTransaction,
  id: string,
  upTo: number,
): Promise<boolean> {
  const page = await tx.scan('messages', { first: [id], last: [id, upTo], limit: CLEAR_STEP_SIZE })
  for (const { localId } of page) await deleteMessage(tx, id, localId)
  return page.length < CLEAR_STEP_SIZE
}

/** Deletes some of the messages that another device has cleared. Returns false if none remain. */
export async function continueClearing(tx: WriteTransaction): Promise<boolean> {
  const [id, ...others] = (await getMetadata(tx, 'clearingChats')) ?? []
  const chat = id === undefined ? undefined : await tx.get('chats', id)
  if (!chat) return false
  const range = { first: [chat.id, chat.clearingFrom ?? 0], last: [chat.id, Infinity] }
  const page = await tx.scan('messages', { ...range, limit: CLEAR_STEP_SIZE })
  const last = page[CLEAR_STEP_SIZE - 1]
  tx.put('chats', { ...chat, clearingFrom: last && last.localId + 1 })
  if (!last) setMetadata(tx, 'clearingChats', others)
  for (const message of page)
    if (hasCleared(chat, message)) await deleteMessage(tx, chat.id, message.localId)
  return true
}

export function fromWireState(wire: ChatState | undefined): SharedState {
  const state: SharedState = {}
  for (const name of FLAGS) {
    const flag = wire?.[name]
    if (flag) state[name] = { isSet: flag.isSet, changedMs: Number(flag.changedMs) }
  }
  if (wire?.clearedEntries) state.clearedEntries = fromWire(wire.clearedEntries)
  if (wire?.clearedSentMs) state.clearedSentMs = Number(wire.clearedSentMs)
  return state
}

export function toWireState({ id, state = {} }: ChatRow): MessageInitShape<typeof ChatStateSchema> {
  const flags = FLAGS.map((name) => {
    const flag = state[name]
    return [name, flag && { isSet: flag.isSet, changedMs: BigInt(flag.changedMs) }]
  })
  return {
    ...Object.fromEntries(flags),
    chat: id,
    clearedEntries: state.clearedEntries && toWire(state.clearedEntries),
    clearedSentMs: BigInt(state.clearedSentMs ?? 0),
  }
}

/** Merges a state and updates what follows from it. Returns whether anything was new. */
async function mergeState(
  tx: WriteTransaction,
  chat: ChatRow,
  other: SharedState,
): Promise<boolean> {
  const newer = newerFields(chat.state, other)
  if (Object.keys(newer).length === 0) return false
  chat.state = { ...chat.state, ...newer }
  if (newer.accepted && !isGroup(chat.id)) {
    await updateProfile(tx, chat.id, { isContact: newer.accepted.isSet })
    await endRequest(tx, chat)
  }
  if (newer.deleted || newer.clearedEntries || newer.clearedSentMs) await scheduleClearing(tx, chat)
  return true
}

async function addPending(
  tx: WriteTransaction,
  list: 'unsyncedChats' | 'clearingChats',
  id: string,
): Promise<void> {
  const ids = (await getMetadata(tx, list)) ?? []
  if (!ids.includes(id)) setMetadata(tx, list, [...ids, id])
}
