/**
 * Keeps the store in line with the account on the server, in the leader tab: sends changed chat
 * states, fetches the account after a sign-in, gap or restore, and deletes cleared messages.
 */

import { create } from '@bufbuild/protobuf'
import { type AccountsClient, ServerError } from './accounts.js'
import {
  applyStates,
  continueClearing,
  fromWireState,
  newerFields,
  toWireState,
} from './core/chat_state.js'
import { storeContact } from './core/inbox.js'
import { markAmbiguousNames } from './core/names.js'
import {
  getMetadata,
  isGroup,
  type Store,
  SYSTEM_CHAT,
  setMetadata,
  updateProfile,
  type WriteTransaction,
} from './core/store.js'
import type { Group } from './gen/roost/accounts/v1/accounts_pb.js'
import { type ChatState, ContactSchema } from './gen/roost/v1/messaging_pb.js'

/** The server's limit on the number of chat states per request. */
const BATCH_MAX = 100

export interface AccountSyncContext {
  store: Pick<Store, 'read' | 'write'>
  accounts: AccountsClient
  onChanged: (chats: string[]) => void
}

/** Does one piece of the work that needs no connection. Returns false if there is none. */
export async function clearStep({ store, onChanged }: AccountSyncContext): Promise<boolean> {
  if (!(await store.read((tx) => getMetadata(tx, 'clearingChats')))?.length) return false
  const chat = await store.write(continueClearing)
  if (chat) onChanged([chat])
  return chat !== undefined
}

/** Sends a batch of changed chat states. Returns false if there are none. */
export async function sendStates({ store, accounts }: AccountSyncContext): Promise<boolean> {
  const { ids, chats } = await store.read(async (tx) => {
    const ids = ((await getMetadata(tx, 'unsyncedChats')) ?? []).slice(0, BATCH_MAX)
    const chats = await Promise.all(ids.map((id) => tx.get('chats', id)))
    return { ids, chats: chats.filter((chat) => chat !== undefined) }
  })
  if (ids.length === 0) return false
  // One malformed id must not make the server reject the others.
  const states = chats.filter(({ id }) => isAddress(id)).map(toWireState)
  await accounts.mergeChatStates({ chats: states }).catch((error) => {
    // After a final error, such as too many chats, the change stays on this device.
    if (!(error instanceof ServerError) || error.isRetryable) throw error
  })
  await store.write(async (tx) => {
    const unsynced = new Set(await getMetadata(tx, 'unsyncedChats'))
    for (const id of ids) {
      const sent = chats.find((chat) => chat.id === id)?.state
      if (isEmpty(newerFields(sent, (await tx.get('chats', id))?.state))) unsynced.delete(id)
    }
    setMetadata(tx, 'unsyncedChats', [...unsynced])
  })
  return true
}

/**
 * Fetches the contacts, blocked users, groups and chat states if the store's copies may be
 * outdated. Returns false if they are current.
 */
export async function fetchAccount(context: AccountSyncContext): Promise<boolean> {
  const { store, accounts, onChanged } = context
  const fetchId = await store.read((tx) => getMetadata(tx, 'accountFetch'))
  if (fetchId === undefined) return false
  const [{ contacts }, blocked, { groups }, { chats }] = await Promise.all([
    accounts.listContacts({}),
    accounts.listBlocked({}),
    accounts.listGroups({}),
    accounts.listChatStates({}),
  ])
  const changed = await store.write(async (tx) => {
    // A notice that has arrived in the meantime may be newer than the lists.
    if ((await getMetadata(tx, 'accountFetch')) !== fetchId) return []
    tx.delete('metadata', 'accountFetch')
    await reconcileStates(tx, chats)
    for (const contact of contacts) await storeContact(tx, contact)
    for (const { id: user, isBlocked, isStale } of await tx.scan('profiles')) {
      if (isStale) await storeContact(tx, create(ContactSchema, { user }))
      if (isBlocked) await updateProfile(tx, user, { isBlocked: false })
    }
    for (const user of blocked.users) await updateProfile(tx, user, { isBlocked: true })
    await replaceGroups(tx, groups)
    await markAmbiguousNames(tx)
    return (await tx.scan('profiles')).map(({ id }) => id).concat(chats.map(({ chat }) => chat))
  })
  if (changed.length > 0) onChanged(changed)
  return true
}

/** Merges all of the server's states, and schedules those that it lacks for syncing. */
async function reconcileStates(tx: WriteTransaction, states: ChatState[]): Promise<void> {
  await applyStates(tx, states)
  const known = new Map(states.map((state) => [state.chat, fromWireState(state)]))
  const unsynced = (await tx.scan('chats')).filter(
    ({ id, state }) => id !== SYSTEM_CHAT && !isEmpty(newerFields(known.get(id), state)),
  )
  setMetadata(
    tx,
    'unsyncedChats',
    unsynced.map(({ id }) => id),
  )
}

/** Replaces the memberships with the server's. */
async function replaceGroups(tx: WriteTransaction, groups: Group[]): Promise<void> {
  for (const chat of await tx.scan('chats'))
    if (isGroup(chat.id) && !groups.some(({ group }) => group === chat.id))
      tx.put('chats', { ...chat, hasLeft: true })
  for (const { group: id, name, isMessageRequest } of groups) {
    const chat = (await tx.get('chats', id)) ?? { id, timestampMs: Date.now(), unread: 0 }
    // An acceptance does not extend to a later invitation.
    const isAccepted = chat.isMessageRequest === false && !chat.hasLeft
    tx.put('chats', {
      ...chat,
      timestampMs: chat.timestampMs || Date.now(),
      isMessageRequest: isMessageRequest && !isAccepted,
      hasLeft: false,
      isHidden: undefined,
      emptiedAs: chat.emptiedAs && 'cleared',
    })
    if (name) await updateProfile(tx, id, { name })
  }
}

const isEmpty = (object: object): boolean => Object.keys(object).length === 0

const isAddress = (id: string): boolean => /^(\+[1-9]\d{6,14}|[a-z][a-z0-9._-]{0,63})$/.test(id)
