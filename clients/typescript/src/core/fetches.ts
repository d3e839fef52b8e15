/**
 * The queue of groups, names and avatars to fetch. It is stored, so a device completes its copies
 * in the background, and screens never wait for the network.
 *
 * Groups go before names, and names before avatars. Within each kind, what the app has read goes
 * first. A request that fails is deferred, so that it does not hold up the others.
 */

import type { Profile as WireProfile } from '../gen/roost/accounts/v1/accounts_pb.js'
import { isAddress, isGroup } from './ids.js'
import { safeThumbnail } from './image_headers.js'
import {
  type Fetch,
  getMetadata,
  type ReadTransaction,
  updateProfile,
  type WriteTransaction,
} from './store.js'

const KINDS: Fetch['kind'][] = ['group', 'profile', 'avatar']
/** The server's limit on the number of profiles per request. */
const BATCH_MAX = 100
/** Initial and maximum delay of a deferred request. */
const BACKOFF_MS = { first: 1_000, max: 300_000 }
/** A longer delay comes from a clock that has since been set back. */
const DELAY_MAX_MS = 60 * 60_000
/** A new message makes its author's profile outdated if that is older than this. */
const AUTHOR_AGE_MAX_MS = 60_000

/** Returns the rank of a fetch. It is urgent if the app has read its subject. */
export const rankOf = (kind: Fetch['kind'], isUrgent: boolean): number =>
  2 * KINDS.indexOf(kind) + Number(!isUrgent)

/** Queues a fetch, or raises its priority. With `isOutdated`, it also replaces one in flight. */
export async function queueFetch(
  tx: WriteTransaction,
  kind: Fetch['kind'],
  id: string,
  { isUrgent = false, isOutdated = false } = {},
): Promise<void> {
  const old = await tx.get('fetches', [kind, id])
  const rank = Math.min(old?.rank ?? Infinity, rankOf(kind, isUrgent))
  if (!isAddress(id) || (old?.rank === rank && !isOutdated)) return
  const fresh = { kind, id, dueMs: 0, attempts: 0, token: Math.random() }
  tx.put('fetches', { ...fresh, ...(!isOutdated && old), rank })
}

/** Queues the first fetch of a user's profile or of a group. */
export async function fetchIfNew(tx: WriteTransaction, id: string): Promise<void> {
  const row = await tx.get(isGroup(id) ? 'groups' : 'profiles', id)
  if (row?.fetchedAtMs === undefined) await queueFetch(tx, isGroup(id) ? 'group' : 'profile', id)
}

/** Handles a message from a user, who may have changed their name without announcing it. */
export async function observeAuthor(
  tx: WriteTransaction,
  id: string,
  nowMs: number,
): Promise<void> {
  const { fetchedAtMs } = (await tx.get('profiles', id)) ?? {}
  if (fetchedAtMs === undefined) await queueFetch(tx, 'profile', id)
  else if (nowMs - fetchedAtMs > AUTHOR_AGE_MAX_MS) await updateProfile(tx, id, { fetchedAtMs: 0 })
}

/** Returns the fetches for the next request, or else the time at which one is due, if any. */
export async function nextFetches(
  tx: ReadTransaction,
  nowMs: number,
): Promise<Fetch[] | number | undefined> {
  const [first] = await tx.scan('fetches', { index: 'fetchQueue', limit: 1 })
  if (!first) return undefined
  const { kind, dueMs, rank } = first
  if (dueMs > nowMs && dueMs <= nowMs + DELAY_MAX_MS) return dueMs
  if (kind !== 'profile') return [first]
  const key = [dueMs, rank]
  return tx.scan('fetches', { index: 'fetchQueue', first: key, last: key, limit: BATCH_MAX })
}

/** Removes a fetch from the queue. Returns false if its response is outdated. */
export async function completeFetch(
  tx: WriteTransaction,
  { kind, id, token }: Fetch,
): Promise<boolean> {
  const isCurrent = (await tx.get('fetches', [kind, id]))?.token === token
  if (isCurrent) tx.delete('fetches', [kind, id])
  return isCurrent
}

/** Repeats a fetch later, unless it has been replaced. */
export async function deferFetch(
  tx: WriteTransaction,
  fetch: Fetch,
  nowMs: number,
  retryAfterMs = 0,
): Promise<void> {
  const current = await tx.get('fetches', [fetch.kind, fetch.id])
  if (current?.token !== fetch.token) return
  const backoffMs = Math.min(BACKOFF_MS.first * 2 ** fetch.attempts, BACKOFF_MS.max)
  const dueMs = nowMs + Math.min(Math.max(backoffMs, retryAfterMs), DELAY_MAX_MS)
  tx.put('fetches', { ...current, dueMs, attempts: fetch.attempts + 1 })
}

/** Stores a user's profile, which has the id of its avatar but not the bytes. */
export async function storeProfile(
  tx: WriteTransaction,
  id: string,
  { name, avatarId, lastSeenMs, contactsOnly, isUnlisted }: WireProfile,
  nowMs: number,
): Promise<void> {
  const fields = { name, contactsOnly, isUnlisted, lastSeenMs: Number(lastSeenMs) }
  await updateProfile(tx, id, { ...fields, fetchedAtMs: nowMs })
  await storeAvatarId(tx, id, avatarId)
}

/**
 * Records the current avatar of a user or group, and queues its download if it is new. That of
 * someone who is merely in one of the user's groups waits until the app reads it.
 */
export async function storeAvatarId(
  tx: WriteTransaction,
  id: string,
  avatarId: string,
): Promise<void> {
  if (!avatarId) return storeAvatar(tx, id, { avatarId, avatar: new Uint8Array() })
  await updateProfile(tx, id, { avatarId })
  const { downloadedAvatarId, isContact } = (await tx.get('profiles', id)) ?? {}
  if (avatarId === downloadedAvatarId) return
  const isWanted =
    isContact || (await tx.get('chats', id)) || id === (await getMetadata(tx, 'account'))?.user
  if (isWanted) await queueFetch(tx, 'avatar', id)
}

export function storeAvatar(
  tx: WriteTransaction,
  id: string,
  { avatar, avatarId }: Pick<WireProfile, 'avatar' | 'avatarId'>,
): Promise<void> {
  return updateProfile(tx, id, {
    avatar: safeThumbnail(avatar),
    avatarId,
    downloadedAvatarId: avatarId,
  })
}
