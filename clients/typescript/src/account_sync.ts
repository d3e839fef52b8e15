/**
 * Keeps the store in line with the account on the server, in the leader tab: sends changed chat
 * states, fetches the account after a sign-in, gap or restore, works off the queue of fetches, and
 * deletes cleared messages.
 */

import { create } from '@bufbuild/protobuf'
import { type AccountsClient, isFinal } from './accounts.js'
import {
  applyStates,
  continueClearing,
  fromWireState,
  newerFields,
  toWireState,
} from './core/chat_state.js'
import type { EntryKeyring } from './core/encryption.js'
import { ServerError } from './core/errors.js'
import { addFailure } from './core/failures.js'
import {
  completeFetch,
  deferFetch,
  fetchIfNew,
  nextFetches,
  queueFetch,
  storeAvatar,
  storeProfile,
} from './core/fetches.js'
import { getOrCreateGroup, storeGroup, storeMembership } from './core/groups.js'
import { isAddress, isGroup } from './core/ids.js'
import { storeContact } from './core/inbox.js'
import {
  type Fetch,
  getMetadata,
  type Store,
  setMetadata,
  updateProfile,
  type WriteTransaction,
} from './core/store.js'
import type { Group as WireGroup } from './gen/roost/accounts/v1/accounts_pb.js'
import { type ChatState, ContactSchema } from './gen/roost/v1/messaging_pb.js'

/** The server's limit on the number of chat states per request. */
const BATCH_MAX = 100

export interface AccountSyncContext {
  store: Pick<Store, 'read' | 'write'>
  accounts: AccountsClient
  /** Set for an encrypted account. */
  loadKeyring?: () => Promise<EntryKeyring>
}

/** Does one piece of the work that needs no connection. Returns false if there is none. */
export async function clearStep({ store }: AccountSyncContext): Promise<boolean> {
  const chats = await store.read((tx) => getMetadata(tx, 'clearingChats'))
  return Boolean(chats?.length) && store.write(continueClearing)
}

/** Sends a batch of changed chat states. Returns false if there are none. */
export async function sendStates({ store, accounts }: AccountSyncContext): Promise<boolean> {
  const { ids, chats } = await store.read(async (tx) => {
    const ids = ((await getMetadata(tx, 'unsyncedChats')) ?? []).slice(0, BATCH_MAX)
    const chats = await Promise.all(ids.map((id) => tx.get('chats', id)))
    return { ids, chats: chats.filter((chat) => chat !== undefined) }
  })
  if (ids.length === 0) return false
  const code = await accounts.mergeChatStates({ chats: chats.map(toWireState) }).then(
    () => undefined,
    (error) => (isFinal(error) ? error.code : Promise.reject(error)),
  )
  await store.write(async (tx) => {
    const unsynced = new Set(await getMetadata(tx, 'unsyncedChats'))
    for (const id of ids) {
      const [sent, chat] = [chats.find((chat) => chat.id === id), await tx.get('chats', id)]
      if (isEmpty(newerFields(sent?.state, chat?.state))) unsynced.delete(id)
      // This reports the change of `pendingCount`.
      if (chat) tx.put('chats', chat)
      // After a final error, such as too many chats, the change stays on this device.
      if (code) await addFailure(tx, { chat: id, action: 'chatSettings', code })
    }
    setMetadata(tx, 'unsyncedChats', [...unsynced])
  })
  return true
}

/**
 * Fetches the contacts, blocked users, groups and chat states if the store's copies may be
 * outdated. Returns false if they are current.
 */
export async function fetchAccount({ store, accounts }: AccountSyncContext): Promise<boolean> {
  const fetchId = await store.read((tx) => getMetadata(tx, 'accountFetch'))
  if (fetchId === undefined) return false
  const [{ contacts }, blocked, { groups }, { chats }] = await Promise.all([
    accounts.listContacts({}),
    accounts.listBlocked({}),
    accounts.listGroups({}),
    accounts.listChatStates({}),
  ])
  await store.write(async (tx) => {
    // A notice that has arrived in the meantime may be newer than the lists.
    if ((await getMetadata(tx, 'accountFetch')) !== fetchId) return
    tx.delete('metadata', 'accountFetch')
    await reconcileStates(tx, chats)
    for (const contact of contacts) await storeContact(tx, contact)
    for (const { id: user, isBlocked, isStale } of await tx.scan('profiles')) {
      if (isStale) await storeContact(tx, create(ContactSchema, { user }))
      if (isBlocked) await updateProfile(tx, user, { isBlocked: false })
    }
    for (const user of blocked.users) await updateProfile(tx, user, { isBlocked: true })
    await replaceGroups(tx, groups)
    const me = (await getMetadata(tx, 'account'))?.user ?? ''
    await queueFetch(tx, 'profile', me)
    for (const { id, isContact, isBlocked } of await tx.scan('profiles'))
      if (isContact || isBlocked) await fetchIfNew(tx, id)
  })
  return true
}

/** Makes the next request from the queue of fetches. Returns a value for `StepRunner`. */
export async function fetchNext(context: AccountSyncContext): Promise<boolean | number> {
  const { store, accounts } = context
  const fetches = await store.read((tx) => nextFetches(tx, Date.now()))
  if (typeof fetches === 'number') return fetches - Date.now()
  const first = fetches?.[0]
  if (!first) return false
  try {
    if (first.kind === 'group') await fetchGroup(context, first)
    else if (first.kind === 'profile') await fetchProfiles(context, fetches)
    else {
      const profile = await accounts.getProfile({ user: first.id })
      await store.write(async (tx) => {
        if (await completeFetch(tx, first)) await storeAvatar(tx, first.id, profile)
      })
    }
  } catch (error) {
    if (!(error instanceof ServerError)) throw error
    await store.write(async (tx) => {
      const nowMs = Date.now()
      for (const fetch of fetches)
        await (isFinal(error)
          ? completeFetch(tx, fetch)
          : deferFetch(tx, fetch, nowMs, error.retryAfterMs))
    })
    // The network may be down, so slow down for the other fetches too.
    if (!isFinal(error)) throw error
  }
  return true
}

export async function fetchGroup(
  { store, accounts, loadKeyring }: AccountSyncContext,
  fetch: Fetch,
): Promise<void> {
  const group = await accounts.getGroup({ group: fetch.id })
  const keyring = await loadKeyring?.()
  await store.write(async (tx) => {
    await storeGroup(tx, group, fetch, Date.now())
    await keyring?.applyMembers(tx, group.group)
  })
}

async function fetchProfiles(
  { store, accounts }: AccountSyncContext,
  fetches: Fetch[],
): Promise<void> {
  const { profiles } = await accounts.getProfiles({ users: fetches.map(({ id }) => id) })
  await store.write(async (tx) => {
    const nowMs = Date.now()
    for (const fetch of fetches) {
      const profile = Object.hasOwn(profiles, fetch.id) ? profiles[fetch.id] : undefined
      if (!profile) await deferFetch(tx, fetch, nowMs)
      else if (await completeFetch(tx, fetch)) await storeProfile(tx, fetch.id, profile, nowMs)
    }
  })
}

/** Merges all of the server's states, and schedules those that it lacks for syncing. */
async function reconcileStates(tx: WriteTransaction, states: ChatState[]): Promise<void> {
  await applyStates(tx, states)
  const known = new Map(states.map((state) => [state.chat, fromWireState(state)]))
  const unsynced = (await tx.scan('chats')).filter(
    ({ id, state }) => isAddress(id) && !isEmpty(newerFields(known.get(id), state)),
  )
  setMetadata(
    tx,
    'unsyncedChats',
    unsynced.map(({ id }) => id),
  )
}

/** Replaces the memberships with the server's. */
async function replaceGroups(tx: WriteTransaction, groups: WireGroup[]): Promise<void> {
  const ids = new Set(groups.map(({ group }) => group))
  const me = (await getMetadata(tx, 'account'))?.user
  for (const chat of await tx.scan('chats')) {
    if (!isGroup(chat.id) || ids.has(chat.id) || chat.hasLeft) continue
    tx.put('chats', { ...chat, hasLeft: true })
    const group = await getOrCreateGroup(tx, chat.id)
    tx.put('groups', { ...group, members: group.members.filter(({ user }) => user !== me) })
  }
  for (const group of groups) await storeMembership(tx, group, Date.now())
}

const isEmpty = (object: object): boolean => Object.keys(object).length === 0
