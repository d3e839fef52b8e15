/** Sign-in and sign-out. The methods of `Roost` with the same names document the behavior. */

import { fetchAccount } from '../account_sync.js'
import { createAccountsClient, isDeviceRemovedCode, isFinal } from '../accounts.js'
import { userIdFromToken } from '../app_ids.js'
import { updateCall } from '../core/calls.js'
import { InvalidError, NotSignedInError, ServerError } from '../core/errors.js'
import { isAddress } from '../core/ids.js'
import { addSystemNotice } from '../core/inbox.js'
import { MIGRATIONS } from '../core/migrations.js'
import { abandonInFlight } from '../core/outbox.js'
import { type Credentials, getMetadata, setMetadata, type WriteTransaction } from '../core/store.js'
import type { Account, PinRequest } from '../core/types.js'
import { sha256 } from '../sha256.js'
import { type ClientContext, isSameDevice } from './context.js'

/** Timeout for removing the device from its account on sign-out. */
const SIGN_OUT_TIMEOUT_MS = 5_000
const END_CALL_TIMEOUT_MS = 2_000

const WRONG_USER_MESSAGE =
  'this store belongs to another user: use a separate store for each user, or sign out first'

export async function requestPin(
  context: ClientContext,
  phone: string,
  country: string,
): Promise<PinRequest> {
  const secret = randomBytes(32)
  const response = await context.accounts.requestPin({ phone, secret, country })
  const { user, developmentPin, keepsHistory } = response
  return { user, secret, keepsHistory, ...(developmentPin && { developmentPin }) }
}

export async function signUp(
  context: ClientContext,
  request: PinRequest,
  pin: string,
  name: string,
  lock: string,
): Promise<Account> {
  const key = await pendingDeviceKey(context, request.user)
  const deviceName = toDeviceName(name)
  const { loadEncryption, encryption = loadEncryption && !request.keepsHistory } = context.options
  const record = await deviceRecord(context, encryption)
  const fields = { pin, deviceName, key, lock, record }
  const { device } = await context.accounts.verifyPin({ ...request, ...fields })
  const isEncrypted = record !== undefined
  return completeSignIn(context, { user: request.user, device, key, deviceName, isEncrypted })
}

export async function linkDevice(
  context: ClientContext,
  phone: string,
  code: string,
  name: string,
  country: string,
): Promise<Account> {
  const user = phone.replace(/\s/g, '')
  const key = await pendingDeviceKey(context, user)
  const deviceName = toDeviceName(name)
  const { loadEncryption, encryption } = context.options
  // An app that does not want encryption may lack the module.
  const record = await deviceRecord(context, loadEncryption !== undefined).catch((error) =>
    encryption === false ? undefined : Promise.reject(error),
  )
  const request = { user, code, deviceName, key, country, record }
  const { device, user: id, isEncrypted } = await context.accounts.linkDevice(request)
  return completeSignIn(context, { user: id || user, device, key, deviceName, isEncrypted })
}

export async function signInWithToken(
  context: ClientContext,
  token: string,
  name: string,
): Promise<Account> {
  const user = userIdFromToken(token)
  const accountOrKey = await context.store.write((tx) =>
    getAccountOrPendingKey(tx, user, context.account?.isRemoved ? context.credentials : undefined),
  )
  if (!(accountOrKey instanceof Uint8Array)) return loadAccount(context)
  const key = accountOrKey
  const deviceName = `${toDeviceName(name)}-${await deviceNameSuffix(key)}`
  const record = await deviceRecord(context, context.options.encryption)
  const response = await context.accounts.tokenLogin({ token, deviceName, key, record })
  const { device, isEncrypted } = response
  if (response.user !== user) throw new InvalidError(WRONG_USER_MESSAGE)
  return completeSignIn(context, { user, device, key, deviceName, isEncrypted })
}

export async function signOut(context: ClientContext): Promise<boolean> {
  await context.readAccount().catch(console.warn)
  const { credentials } = context
  if (credentials) await endCall(context).catch(console.warn)
  if (!credentials || context.account?.isRemoved || (await removeDevice(context, credentials)))
    return context.wipe(credentials).then(() => true)
  const { user, device, key } = credentials
  await context.wipe(credentials, { user, device, keyHash: await sha256(key) })
  return false
}

/** Ends this device's call, and waits briefly until the server has the signal. */
async function endCall(context: ClientContext): Promise<void> {
  const call = await context.store.read((tx) => getMetadata(tx, 'call'))
  if (!call?.tab) return
  const input = { type: 'end', call, reason: 'hungUp' } as const
  await context.update(undefined, (tx, account) => updateCall(tx, account, input, Date.now()))
  const range = { first: [call.chat], last: [call.chat, Infinity] }
  for (
    const deadlineMs = performance.now() + END_CALL_TIMEOUT_MS;
    performance.now() < deadlineMs;
  ) {
    const event = context.nextEvent(deadlineMs - performance.now())
    if ((await context.store.read((tx) => tx.count('outbox', range))) === 0) return event.cancel()
    await event.arrival
  }
}

/** Makes the oldest sign-out known to the server. Returns false if there is none. */
export async function completeSignOut({ store, accounts }: ClientContext): Promise<boolean> {
  const [first] = (await store.read((tx) => getMetadata(tx, 'signOuts'))) ?? []
  if (!first) return false
  await accounts
    .signOut(first)
    .catch((error) => (isFinal(error) ? undefined : Promise.reject(error)))
  await store.write(async (tx) => {
    const all = (await getMetadata(tx, 'signOuts')) ?? []
    setMetadata(
      tx,
      'signOuts',
      all.filter(({ keyHash }) => keyHash.join() !== first.keyHash.join()),
    )
  })
  return true
}

/** Converts a name such as "Ann's phone" to the alphabet that the server accepts for devices. */
export function toDeviceName(name: string): string {
  const words = name.split(/[^\w.]+/).filter(Boolean)
  // This leaves room for a suffix.
  return words.join('-').replace(/^\.+/, '').slice(0, 56) || 'device'
}

/** Removes this device from its account. Returns whether the server confirmed that. */
async function removeDevice(context: ClientContext, { device }: Credentials): Promise<boolean> {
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
    if (account && !(context.account?.isRemoved && isSameDevice(account, context.credentials)))
      throw new InvalidError('this device is already signed in: sign out first')
    // Only the server can normalize a number. `completeSignIn` then checks the result.
    if (account && isAddress(user) && account.user !== user)
      throw new InvalidError(WRONG_USER_MESSAGE)
    return getOrCreatePendingKey(tx, user)
  })
}

/** Returns the record of a device that wants or has keys. They are stored before it is sent. */
async function deviceRecord(context: ClientContext, isWanted = false) {
  if (!isWanted && !context.credentials?.isEncrypted) return undefined
  const keyring = (await context.encryptor()).createKeyring()
  return context.store.write((tx) => keyring.record(tx))
}

async function completeSignIn(context: ClientContext, account: Credentials): Promise<Account> {
  const { store, options } = context
  await store.write(async (tx) => {
    const previousAccount = await getMetadata(tx, 'account')
    if (previousAccount && previousAccount.user !== account.user)
      throw new InvalidError(WRONG_USER_MESSAGE)
    if (previousAccount && !isSameDevice(previousAccount, account))
      await resetDeviceState(tx, previousAccount)
    // An encrypted store stays so, whatever the server says.
    const isEncrypted = account.isEncrypted || previousAccount?.isEncrypted
    setMetadata(tx, 'account', { ...account, isEncrypted })
    setMetadata(tx, 'version', MIGRATIONS.length)
    tx.delete('metadata', 'pendingKey')
    setMetadata(tx, 'accountFetch', Math.random())
  })
  // Without this, contacts would at first appear as strangers. The leader tab retries a failure.
  const accounts = createAccountsClient(options.nodes, () => account, context.closed)
  await fetchAccount({ store, accounts }).catch(console.warn)
  context.election.broadcast({ type: 'account' })
  return loadAccount(context)
}

async function loadAccount(context: ClientContext): Promise<Account> {
  await context.readAccount()
  if (!context.account) throw new NotSignedInError()
  return context.account
}

/**
 * Returns the stored credentials. If there are none, or they belong to `removedDevice`, returns the
 * key for a new device instead.
 */
async function getAccountOrPendingKey(
  tx: WriteTransaction,
  user: string,
  removedDevice?: Credentials,
): Promise<Credentials | Uint8Array<ArrayBuffer>> {
  const account = await getMetadata(tx, 'account')
  if (account && account.user !== user) throw new InvalidError(WRONG_USER_MESSAGE)
  return account && !isSameDevice(account, removedDevice)
    ? account
    : getOrCreatePendingKey(tx, user)
}

/** Clears the removed device's state. The next device has its own position in the queue. */
async function resetDeviceState(tx: WriteTransaction, removedDevice: Credentials): Promise<void> {
  const cursor = await getMetadata(tx, 'cursor')
  if (cursor) setMetadata(tx, 'previousCursor', cursor)
  for (const name of ['cursor', 'seqsBeforeGaps', 'isRemoved', 'firstSessionMs'])
    tx.delete('metadata', name)
  for (const { id } of await tx.scan('historyTransfers')) tx.delete('historyTransfers', id)
  for (const { seq } of await tx.scan('historySignals')) tx.delete('historySignals', seq)
  await abandonInFlight(tx, removedDevice)
  await addSystemNotice(
    tx,
    { type: 'accountChanged', change: 'signedInAgain', device: '' },
    Date.now(),
  )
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
  return new DataView((await sha256(key)).buffer).getUint32(0).toString(36)
}

function randomBytes(length: number): Uint8Array<ArrayBuffer> {
  return crypto.getRandomValues(new Uint8Array(length))
}
