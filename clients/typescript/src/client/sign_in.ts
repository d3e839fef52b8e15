/** Sign-in and sign-out. The methods of `Roost` with the same names document the behavior. */

import { fetchAccount } from '../account_sync.js'
import { createAccountsClient, ServerError } from '../accounts.js'
import { userIdFromToken } from '../app_ids.js'
import { addSignInNotice } from '../core/inbox.js'
import { MIGRATIONS } from '../core/migrations.js'
import { abandonInFlight } from '../core/outbox.js'
import { type Account, getMetadata, setMetadata, type WriteTransaction } from '../core/store.js'
import { isDeviceRemovedCode } from '../reconnect.js'
import { type ClientContext, isSameDevice } from './context.js'

/** A pending phone verification, returned by `requestPin` and passed to `signUp`. */
export interface PinRequest {
  /** The user id that the phone number maps to. */
  user: string
  /** Random bytes that tie the PIN to this request. */
  secret: Uint8Array
  /** The PIN itself, if the server is a development cluster started with `roost dev`. */
  developmentPin?: string
}

/** Timeout for removing the device from its account on sign-out. */
const SIGN_OUT_TIMEOUT_MS = 5_000

const WRONG_USER_MESSAGE =
  'this store belongs to another user: use a separate store for each user, or sign out first'

export async function requestPin(
  context: ClientContext,
  phone: string,
  country: string,
): Promise<PinRequest> {
  const secret = randomBytes(32)
  const { user, developmentPin } = await context.accounts.requestPin({ phone, secret, country })
  return { user, secret, ...(developmentPin && { developmentPin }) }
}

export async function signUp(
  context: ClientContext,
  request: PinRequest,
  pin: string,
  deviceName: string,
  lock: string,
): Promise<Account> {
  const key = await pendingDeviceKey(context, request.user)
  const { device } = await context.accounts.verifyPin({ ...request, pin, deviceName, key, lock })
  return completeSignIn(context, { user: request.user, device, key, deviceName })
}

export async function linkDevice(
  context: ClientContext,
  phone: string,
  code: string,
  deviceName: string,
  country: string,
): Promise<Account> {
  const user = phone.replace(/\s/g, '')
  const key = await pendingDeviceKey(context, user)
  const { device, user: id } = await context.accounts.linkDevice({
    user,
    code,
    deviceName,
    key,
    country,
  })
  return completeSignIn(context, { user: id || user, device, key, deviceName })
}

export async function signInWithToken(
  context: ClientContext,
  token: string,
  name: string,
): Promise<Account> {
  const user = userIdFromToken(token)
  const accountOrKey = await context.store.write((tx) =>
    getAccountOrPendingKey(tx, user, context.isRemoved ? context.account : undefined),
  )
  if (!(accountOrKey instanceof Uint8Array)) {
    context.setAccount(accountOrKey)
    return accountOrKey
  }
  const key = accountOrKey
  const deviceName = `${name}-${await deviceNameSuffix(key)}`
  const response = await context.accounts.tokenLogin({ token, deviceName, key })
  if (response.user !== user) throw new Error(WRONG_USER_MESSAGE)
  return completeSignIn(context, { user, device: response.device, key, deviceName })
}

export async function signOut(context: ClientContext): Promise<boolean> {
  const isRemoved =
    !context.account || context.isRemoved || (await removeDevice(context, context.account))
  await context.store.clear()
  context.setAccount(undefined)
  context.election.broadcast({ type: 'account' })
  return isRemoved
}

/** Removes this device from its account. Returns whether the server confirmed that. */
async function removeDevice(context: ClientContext, { device }: Account): Promise<boolean> {
  const signal = AbortSignal.timeout(SIGN_OUT_TIMEOUT_MS)
  try {
    await context.accounts.removeDevice({ device }, { signal })
    return true
  } catch (error) {
    // The device may already be removed, for example by a call whose response was lost.
    return error instanceof ServerError && isDeviceRemovedCode(error.code)
  }
}

/**
 * Returns the key for a device being added. It is stored before it is sent, so that a retry uses
 * the same key.
 */
async function pendingDeviceKey(
  context: ClientContext,
  user: string,
): Promise<Uint8Array<ArrayBuffer>> {
  return context.store.write(async (tx) => {
    // A store must not be reused for another account, because its cursor would acknowledge
    // messages that the new account has not received.
    const account = await getMetadata(tx, 'account')
    if (account && !(context.isRemoved && isSameDevice(account, context.account)))
      throw new Error('this device is already signed in: sign out first')
    if (account && account.user !== user) throw new Error(WRONG_USER_MESSAGE)
    return getOrCreatePendingKey(tx, user)
  })
}

async function completeSignIn(context: ClientContext, account: Account): Promise<Account> {
  const { store, nodes } = context.options
  await store.write(async (tx) => {
    const previousAccount = await getMetadata(tx, 'account')
    if (previousAccount && previousAccount.user !== account.user)
      throw new Error(WRONG_USER_MESSAGE)
    if (previousAccount && !isSameDevice(previousAccount, account))
      await resetDeviceState(tx, previousAccount)
    setMetadata(tx, 'account', account)
    setMetadata(tx, 'version', MIGRATIONS.length)
    tx.delete('metadata', 'pendingKey')
    setMetadata(tx, 'accountFetch', Math.random())
  })
  // Without this, contacts would at first appear as strangers. The leader tab retries a failure.
  const accounts = createAccountsClient(nodes, () => account)
  await fetchAccount({ store, accounts, onChanged: () => {} }).catch(console.warn)
  context.setAccount(account)
  context.election.broadcast({ type: 'account' })
  return account
}

/**
 * Returns the stored credentials. If there are none, or they belong to `removedDevice`, returns the
 * key for a new device instead.
 */
async function getAccountOrPendingKey(
  tx: WriteTransaction,
  user: string,
  removedDevice?: Account,
): Promise<Account | Uint8Array<ArrayBuffer>> {
  const account = await getMetadata(tx, 'account')
  if (account && account.user !== user) throw new Error(WRONG_USER_MESSAGE)
  return account && !isSameDevice(account, removedDevice)
    ? account
    : getOrCreatePendingKey(tx, user)
}

/** Clears the removed device's state. The next device has its own position in the queue. */
async function resetDeviceState(tx: WriteTransaction, removedDevice: Account): Promise<void> {
  const cursor = await getMetadata(tx, 'cursor')
  if (cursor) setMetadata(tx, 'previousCursor', cursor)
  for (const name of ['cursor', 'seqsBeforeGaps', 'isRemoved', 'firstSessionMs'])
    tx.delete('metadata', name)
  for (const { id } of await tx.scan('historyTransfers')) tx.delete('historyTransfers', id)
  for (const { seq } of await tx.scan('historySignals')) tx.delete('historySignals', seq)
  await abandonInFlight(tx, removedDevice)
  await addSignInNotice(tx, Date.now())
}

async function getOrCreatePendingKey(
  tx: WriteTransaction,
  user: string,
): Promise<Uint8Array<ArrayBuffer>> {
  const pending = await getMetadata(tx, 'pendingKey')
  const key = pending?.user === user ? pending.key : randomBytes(32)
  setMetadata(tx, 'pendingKey', { user, key })
  return key as Uint8Array<ArrayBuffer>
}

/**
 * Returns a suffix for the device name. It is derived from the key, so that a retry uses the same
 * name.
 */
async function deviceNameSuffix(key: Uint8Array<ArrayBuffer>): Promise<string> {
  return new DataView(await crypto.subtle.digest('SHA-256', key)).getUint32(0).toString(36)
}

function randomBytes(length: number): Uint8Array<ArrayBuffer> {
  return crypto.getRandomValues(new Uint8Array(length))
}
