/**
 * The state of a chat that all of the user's devices share. It is a state-based CRDT; see "Chat
 * state" in `docs/reference/protocol.md`.
 */

import type { MessageInitShape } from '@bufbuild/protobuf'
import type { ChatState, ChatStateSchema } from '../gen/roost/v1/messaging_pb.js'
import { deleteMessage, getOrCreateChat, newestFirst } from './messages.js'
import { covers, fromWire, toWire } from './session.js'
import {
  type Chat,
  type Flag,
  getMetadata,
  isGroup,
  type Message,
  type SharedState,
  SYSTEM_CHAT,
  setMetadata,
  updateProfile,
  type WriteTransaction,
} from './store.js'

const FLAGS = ['pinned', 'muted', 'archived', 'accepted', 'deleted'] as const
/** Number of messages that one transaction examines when a chat is cleared. */
const CLEAR_STEP_SIZE = 500
/** Tolerated difference between the clocks of the user's devices. */
const CLOCK_SKEW_MARGIN_MS = 300_000

/** The acceptance that follows from an action on another device. Any explicit choice replaces it. */
export const INFERRED_ACCEPTANCE: SharedState = { accepted: { isSet: true, changedMs: 0 } }

/** Returns a flag that replaces `old` in a merge. `nowMs` is this device's time, which may be wrong. */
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
  chat: Chat,
  state: SharedState,
): Promise<void> {
  if ((await mergeState(tx, chat, state)) && chat.id !== SYSTEM_CHAT)
    await addPending(tx, 'unsyncedChats', chat.id)
}

/** Merges states from the server, and returns the ids of their chats. */
export async function applyStates(tx: WriteTransaction, states: ChatState[]): Promise<string[]> {
  for (const state of states) {
    const id = state.chat
    const chat = (await tx.get('chats', id)) ?? { id, timestampMs: 0, unread: 0, isHidden: true }
    if (await mergeState(tx, chat, fromWireState(state))) tx.put('chats', chat)
  }
  return states.map(({ chat }) => chat)
}

/** Records that the user wants a chat's messages. The caller stores `chat`. */
export async function acceptChat(tx: WriteTransaction, chat: Chat, nowMs: number): Promise<void> {
  if (!isGroup(chat.id)) {
    const accepted = chat.state?.accepted
    // The profile also changes when an XMPP client removes the contact.
    if (!(accepted?.isSet && (await tx.get('profiles', chat.id))?.isContact))
      await changeState(tx, chat, { accepted: await flagAfter(tx, accepted, true, nowMs) })
  } else if (chat.isMessageRequest) {
    // The server learns from a read mark that a group was accepted, even if there is nothing to
    // read.
    chat.lastIncoming ??= { sortKey: 1, queuePosition: { incarnation: 0, seq: 0 } }
    chat.readUpTo = undefined
    chat.isAcceptancePending = true
  }
}

/** Records that the user has cleared or deleted a chat, so that the other devices follow. */
export async function markCleared(
  tx: WriteTransaction,
  id: string,
  isDeletion: boolean,
  nowMs: number,
): Promise<void> {
  const chat = await getOrCreateChat(tx, id, nowMs)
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
  tx.put('chats', isDeletion ? { ...chat, draft: undefined } : chat)
}

/** Whether the user has cleared the chat, on any device, after this message. */
export function hasCleared({ state = {} }: Chat, message: Message): boolean {
  const { deleted, clearedEntries, clearedSentMs = 0 } = state
  if (!deleted) return false
  if (message.isOwn) return !!message.messageRef && (message.sentAtMs ?? Infinity) <= clearedSentMs
  const position = message.queuePosition ?? message.noticePosition
  // After a restore, a new message can have a lower position than an old one.
  return (
    !!(position && clearedEntries && covers(clearedEntries, position)) &&
    message.timestampMs - CLOCK_SKEW_MARGIN_MS <= deleted.changedMs
  )
}

/** Schedules the deletion of a chat's cleared messages. The caller stores `chat`. */
export async function scheduleClearing(tx: WriteTransaction, chat: Chat): Promise<void> {
  chat.clearingFrom = 0
  await addPending(tx, 'clearingChats', chat.id)
}

/**
 * Deletes a bounded number of a chat's messages, oldest first, up to the sort key `upTo`. Returns
 * true once none of them remain.
 */
export async function clearChatStep(
  tx: WriteTransaction,
  id: string,
  upTo: number,
): Promise<boolean> {
  const page = await tx.scan('messages', { first: [id], last: [id, upTo], limit: CLEAR_STEP_SIZE })
  await deleteMessages(tx, id, page)
  return page.length < CLEAR_STEP_SIZE
}

/** Deletes some of the messages that another device has cleared. Returns their chat, if any. */
export async function continueClearing(tx: WriteTransaction): Promise<string | undefined> {
  const [id, ...others] = (await getMetadata(tx, 'clearingChats')) ?? []
  const chat = id === undefined ? undefined : await tx.get('chats', id)
  if (!chat) return undefined
  const range = { first: [chat.id, chat.clearingFrom ?? 0], last: [chat.id, Infinity] }
  const page = await tx.scan('messages', { ...range, limit: CLEAR_STEP_SIZE })
  const last = page[CLEAR_STEP_SIZE - 1]
  tx.put('chats', { ...chat, clearingFrom: last && last.sortKey + 1 })
  if (!last) setMetadata(tx, 'clearingChats', others)
  const cleared = page.filter((message) => hasCleared(chat, message))
  await deleteMessages(tx, chat.id, cleared)
  return id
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

export function toWireState({ id, state = {} }: Chat): MessageInitShape<typeof ChatStateSchema> {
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
async function mergeState(tx: WriteTransaction, chat: Chat, other: SharedState): Promise<boolean> {
  const newer = newerFields(chat.state, other)
  if (Object.keys(newer).length === 0) return false
  chat.state = { ...chat.state, ...newer }
  if (newer.pinned) chat.isPinned = newer.pinned.isSet
  if (newer.muted) chat.isMuted = newer.muted.isSet
  if (newer.archived) chat.isArchived = newer.archived.isSet
  if (newer.accepted && !isGroup(chat.id)) {
    chat.isMessageRequest = false
    await updateProfile(tx, chat.id, { isContact: newer.accepted.isSet })
  }
  if (newer.deleted || newer.clearedEntries || newer.clearedSentMs) {
    chat.emptiedAs = chat.state.deleted?.isSet ? 'deleted' : 'cleared'
    chat.isHidden &&= chat.emptiedAs === 'deleted'
    await scheduleClearing(tx, chat)
  }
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

async function deleteMessages(tx: WriteTransaction, id: string, page: Message[]): Promise<void> {
  for (const { sortKey } of page) await deleteMessage(tx, id, sortKey)
  const chat = await tx.get('chats', id)
  if (!chat || page.length === 0) return
  let unread = 0
  for await (const { isOwn, messageRef } of newestFirst(tx, id)) {
    if (unread === chat.unread) break
    if (!isOwn && messageRef) unread += 1
  }
  // Messages that were deleted unread must not be reported as read.
  if (chat.unread > 0 && unread === 0) chat.readUpTo = chat.lastIncoming?.sortKey
  // An empty group would otherwise look like one that the user has never accepted.
  tx.put('chats', { ...chat, unread, isMessageRequest: chat.isMessageRequest ?? false })
}
