/**
 * Handles signals from the user's other devices. The server can forge, repeat and reorder signals,
 * so each is valid in only one state, and anything that matters is authenticated.
 */

import { tryDecode } from '../core/body.js'
import type { HistorySignalRow, HistoryTransferRow } from '../core/history_rows.js'
import { CONTEST_WINDOW_MS, isActive } from '../core/history_state.js'
import { getMetadata, setMetadata } from '../core/store.js'
import {
  type Offer,
  type PartReady,
  type PartStored,
  type Request,
  type Reveal,
  type Signal,
  SignalSchema,
} from '../gen/roost/history/v1/history_pb.js'
import { agree, fingerprint, unseal } from './crypto.js'
import {
  type Change,
  changeTransfer,
  commit,
  type HistoryContext,
  newTransfer,
  TransferTransaction,
} from './transfer_store.js'

/** Maximum number of parts that wait on the server. */
export const PENDING_PARTS_MAX = 4
/** Maximum number of unanswered or ended transfers. The oldest are dropped. */
const TRANSFERS_MAX = 16
const NAME_LENGTH_MAX = 64

/** The statements that proofs authenticate. */
export const labels = {
  request: (transfer: string, name: string) => `request ${transfer} ${name}`,
  offer: async (transfer: string, key: Uint8Array) => `offer ${transfer} ${await fingerprint(key)}`,
  stored: (index: number) => `stored ${index}`,
}

const isRecent = (timeMs: number): boolean => Date.now() - timeMs < CONTEST_WINDOW_MS

const fail: Change = (transfer) => transfer.abort('failed')
const remove: Change = (transfer) => transfer.remove()

/** Handles a signal and deletes it. Handling it again after an interruption has no effect. */
export async function handleSignal(
  context: HistoryContext,
  { seq, device, body }: HistorySignalRow,
): Promise<void> {
  const { store, account } = context
  const { transfer: id = '', signal } = (body && tryDecode(SignalSchema, body)) ?? {}
  const row = await store.read((tx) => tx.get('historyTransfers', id))
  if (!body) await handleDeviceRemoved(context, device)
  else if (!row && signal?.case === 'request')
    await handleRequest(context, id, device, signal.value)
  else if (row && signal && isActive(row)) {
    const change = await decide(row, device, signal, account.device)
    // If the user has changed the state in the meantime, keep the signal and decide again.
    if (change && !(await changeTransfer(context, row, change))) return
  }
  await store.write(async (tx) => tx.delete('historySignals', seq))
}

async function decide(
  row: HistoryTransferRow,
  from: number,
  signal: Signal['signal'],
  ownDevice: number,
): Promise<Change | undefined> {
  const { role, state, peer } = row
  // The user has answered on another device, or has withdrawn the request.
  if (role === 'sender' && state === 'requested')
    return signal.case === 'offer' || signal.case === 'abort' ? remove : undefined
  // Another device declined first, so the receiver will not respond to this device's offer.
  if (state === 'offered' && signal.case === 'abort')
    return (transfer) => transfer.abort('canceled')
  if (peer !== undefined && peer !== from) return undefined
  switch (signal.case) {
    case 'offer':
      return state === 'requested' ? handleOffer(row, from, signal.value) : undefined
    case 'reveal':
      if (state !== 'offered') return undefined
      return signal.value.sender === ownDevice ? handleReveal(row, signal.value) : remove
    case 'partReady':
      return role === 'receiver' && row.secrets.key ? handlePartReady(row, signal.value) : undefined
    case 'partStored':
      return role === 'sender' ? handlePartStored(row, signal.value) : undefined
    case 'abort':
      return (transfer) => transfer.end(signal.value.isFailure ? 'failed' : 'canceled')
    case 'request':
    case undefined:
      return undefined
  }
}

/**
 * Stores a request for the user to answer. Nothing is sent yet: if offers were automatic, an
 * attacker could repeat the key agreement until the digits happen to match.
 */
async function handleRequest(
  context: HistoryContext,
  id: string,
  peer: number,
  { deviceName, proof }: Request,
): Promise<void> {
  const stored = await context.store.read((tx) => getMetadata(tx, 'linkSecret'))
  const link =
    (await unseal(stored?.secret, labels.request(id, deviceName), proof)) && stored?.secret
  // The receiver accepts an offer only from the device whose QR code it has scanned.
  if (proof.length > 0 && !link) return
  const receiverName = deviceName.replace(/[^\w.-]/g, '').slice(0, NAME_LENGTH_MAX)
  await commit(context, async (tx) => {
    const rows = await tx.scan('historyTransfers')
    const rivals = ((await getMetadata(tx, 'historyRequests')) ?? []).filter(
      (request) => request.peer !== peer && isRecent(request.atMs),
    )
    setMetadata(tx, 'historyRequests', [...rivals.slice(-1), { peer, atMs: Date.now() }])
    for (const row of rows.filter(({ role }) => role === 'sender')) {
      if (row.peer !== peer) {
        tx.put('historyTransfers', { ...row, isContested: true })
        continue
      }
      const replaced = new TransferTransaction(tx, context.account.user, row)
      await replaced.end('canceled')
      await replaced.remove()
    }
    const unapproved = (await tx.scan('historyTransfers'))
      .filter((row) => !isActive(row) || (row.role === 'sender' && row.state === 'requested'))
      .sort((a, b) => b.startedAtMs - a.startedAtMs)
    for (const row of unapproved.slice(TRANSFERS_MAX - 1)) tx.delete('historyTransfers', row.id)
    if (link) tx.delete('metadata', 'linkSecret')
    const row = newTransfer({ id, role: 'sender', peer, receiverName, secrets: { link } })
    const transfer = new TransferTransaction(tx, context.account.user, row)
    if (link && stored.expiresAtMs <= Date.now()) return transfer.abort('failed')
    await transfer.set({ isAuthenticated: link !== undefined, isContested: rivals.length > 0 })
  })
}

async function handleOffer(
  { id, secrets: { keyPair, link } }: HistoryTransferRow,
  peer: number,
  { publicKey, proof }: Offer,
): Promise<Change> {
  const label = await labels.offer(id, publicKey)
  const agreement = keyPair && (await agree(keyPair, publicKey, label))
  if (!agreement) return fail
  const isAuthenticated = (await unseal(link, label, proof)) !== undefined
  // Falling back to digits would let an attacker choose the check that depends on the user's care.
  if (link && !isAuthenticated) return fail
  return async (transfer) => {
    await transfer.set({ peer, ...afterAgreement(agreement, isAuthenticated) })
    await transfer.signal({ case: 'reveal', value: { publicKey: keyPair.publicKey, sender: peer } })
  }
}

async function handleReveal(
  { id, isAuthenticated, secrets: { keyPair } }: HistoryTransferRow,
  { publicKey }: Reveal,
): Promise<Change> {
  if (!keyPair || (await fingerprint(publicKey)) !== id) return fail
  const agreement = await agree(keyPair, publicKey, await labels.offer(id, keyPair.publicKey))
  return agreement ? (transfer) => transfer.set(afterAgreement(agreement, isAuthenticated)) : fail
}

function afterAgreement(
  { key, digits }: { key: Uint8Array; digits: string },
  isAuthenticated: boolean,
): Partial<HistoryTransferRow> {
  return isAuthenticated
    ? { state: 'transferring', secrets: { key }, isAuthenticated }
    : { state: 'verifying', secrets: { key }, digits }
}

function handlePartReady(
  { storedParts, pendingParts }: HistoryTransferRow,
  { index, fileId }: PartReady,
): Change | undefined {
  const expectedIndex = storedParts + pendingParts.length
  if (index < expectedIndex) return undefined
  if (index > expectedIndex || pendingParts.length >= PENDING_PARTS_MAX) return fail
  return (transfer) => transfer.set({ pendingParts: [...pendingParts, { fileId }] })
}

async function handlePartStored(
  {
    storedParts,
    pendingParts: [part, ...pendingParts],
    secrets,
    exportPosition,
  }: HistoryTransferRow,
  { index, proof }: PartStored,
): Promise<Change | undefined> {
  if (index < storedParts) return undefined
  if (!part || !(await unseal(secrets.key, labels.stored(storedParts), proof))) return fail
  return async (transfer) => {
    await transfer.set({ storedParts: storedParts + 1, pendingParts, progress: part.progress })
    if (exportPosition === 'end' && pendingParts.length === 0) await transfer.end('done')
  }
}

function handleDeviceRemoved(context: HistoryContext, device: number): Promise<void> {
  return commit(context, async (tx) => {
    for (const row of await tx.scan('historyTransfers')) {
      if (row.peer !== device || !isActive(row)) continue
      const transfer = new TransferTransaction(tx, context.account.user, row)
      // The parts that are already on the server can still be imported.
      if (row.role === 'receiver' && row.pendingParts.length > 0)
        await transfer.set({ isPeerRemoved: true })
      else if (row.state === 'requested') await transfer.remove()
      else await transfer.end('canceled')
    }
  })
}
