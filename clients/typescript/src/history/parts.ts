/** Advances history transfers by handling signals and moving parts. Runs in the leader tab. */

import { StorageError } from '../core/errors.js'
import type { ExportPosition, HistoryTransferRow } from '../core/history_rows.js'
import { isActive } from '../core/history_state.js'
import { isPermanent, type MediaClient } from '../media_client.js'
import { PART_BYTES_MAX, sealPart, unsealPart } from './archive_file.js'
import { seal } from './crypto.js'
import { exportPart } from './export.js'
import { importPart } from './import.js'
import { handleSignal, labels, PENDING_PARTS_MAX } from './signals.js'
import {
  changeTransfer,
  commit,
  type HistoryContext,
  TransferTransaction,
} from './transfer_store.js'

/**
 * A transfer fails once it has not advanced for this long, because the other device may be gone.
 */
const STALL_TIMEOUT_MS = 60 * 60_000

/** The server's file storage. */
export type PartStorage = Pick<
  MediaClient,
  'createUpload' | 'queryOffset' | 'uploadChunk' | 'downloadAll'
>

interface Upload {
  fileId: string
  content: Blob
  progress: number
  next: HistoryTransferRow['exportPosition']
}

/** The part that is being uploaded. A retry needs the same ciphertext to resume. */
const uploads = new WeakMap<HistoryContext, Upload>()

/**
 * Handles one signal or moves one part. Returns false if there is nothing to do.
 *
 * @throws Error if the network or the store fails. The step can then be repeated.
 */
export async function step(context: HistoryContext, media: PartStorage): Promise<boolean> {
  const [signal] = await context.store.read((tx) => tx.scan('historySignals', { limit: 1 }))
  if (signal) return handleSignal(context, signal).then(() => true)
  for (const row of await context.store.read((tx) => tx.scan('historyTransfers'))) {
    if (isActive(row) && Date.now() - (row.changedAtMs ?? row.startedAtMs) > STALL_TIMEOUT_MS) {
      // Another of the user's devices may be answering a request.
      const isRequest = row.role === 'sender' && row.state === 'requested'
      return changeTransfer(context, row, (it) => (isRequest ? it.remove() : it.abort('failed')))
    }
    try {
      if (await movePart(context, media, row)) return true
    } catch (error) {
      const isRejected = isPermanent(error, row.role === 'sender' ? 'upload' : 'download')
      const cause = isRejected
        ? { errorCode: error.code }
        : error instanceof StorageError && error.isFull && { isStoreFull: true }
      if (!cause) throw error
      await changeTransfer(context, row, async (transfer) => {
        await transfer.set(cause)
        await transfer.abort('failed')
      })
      return true
    }
  }
  uploads.delete(context)
  return false
}

async function movePart(
  context: HistoryContext,
  media: PartStorage,
  row: HistoryTransferRow,
): Promise<boolean> {
  const { role, state, pendingParts, exportPosition, secrets } = row
  if (state !== 'transferring' || !secrets.key) return false
  if (role === 'receiver' && pendingParts[0])
    await receivePart(context, media, row, secrets.key, pendingParts[0].fileId)
  else if (role === 'sender' && exportPosition !== 'end' && pendingParts.length < PENDING_PARTS_MAX)
    await sendPart(context, media, row, secrets.key, exportPosition)
  else return false
  return true
}

async function sendPart(
  context: HistoryContext,
  media: PartStorage,
  row: HistoryTransferRow,
  key: Uint8Array,
  position: ExportPosition | undefined,
): Promise<void> {
  const { user } = context.account
  const index = row.storedParts + row.pendingParts.length
  let upload = uploads.get(context)
  let offset =
    upload && upload.fileId === row.uploadId
      ? await media.queryOffset({ owner: user, id: upload.fileId })
      : undefined
  if (!upload || offset === undefined) {
    const { bytes, progress, next } = await exportPart(context.store, user, position)
    const content = new Blob([await sealPart(key, index, bytes)])
    const fileId = await media.createUpload(content.size, { filetype: 'application/octet-stream' })
    const isNeeded = await changeTransfer(context, row, async (transfer) => {
      await transfer.deletePart(transfer.row.uploadId)
      await transfer.set({ uploadId: fileId })
    })
    if (!isNeeded)
      return commit(context, (tx) => new TransferTransaction(tx, user, row).deletePart(fileId))
    upload = { fileId, content, progress, next }
    uploads.set(context, upload)
    offset = 0
  }
  const { fileId, content, progress, next } = upload
  const address = { owner: user, id: fileId }
  while (offset < content.size) offset = await media.uploadChunk(address, content, offset)
  uploads.delete(context)
  await changeTransfer(context, row, async (transfer) => {
    const pendingParts = [...row.pendingParts, { fileId, progress }]
    await transfer.set({ pendingParts, exportPosition: next, uploadId: undefined })
    await transfer.signal({ case: 'partReady', value: { index, fileId } })
  })
}

async function receivePart(
  context: HistoryContext,
  media: PartStorage,
  row: HistoryTransferRow,
  key: Uint8Array,
  fileId: string,
): Promise<void> {
  const { user } = context.account
  const { storedParts: index } = row
  const sealed = await media.downloadAll({ owner: user, id: fileId }, PART_BYTES_MAX)
  const part = await unsealPart(key, index, sealed)
  const proof = await seal(key, labels.stored(index))
  await changeTransfer(context, row, async (transfer) => {
    if (part?.user !== user) return transfer.abort('failed')
    await importPart(transfer.tx, part, true)
    const pendingParts = row.pendingParts.slice(1)
    await transfer.set({
      storedParts: index + 1,
      pendingParts,
      progress: part.progress,
    })
    await transfer.deletePart(fileId)
    await transfer.signal({ case: 'partStored', value: { index, proof } })
    if (part.isLast) await transfer.end('done')
    else if (row.isPeerRemoved && pendingParts.length === 0) await transfer.end('canceled')
  })
}
