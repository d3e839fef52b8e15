/**
 * Uploads and downloads the files of messages.
 *
 * Pending transfers are kept in the store, so they resume after the page is closed. A failed chunk
 * is retried on the next node. Files within a chat are uploaded in order, without blocking other
 * chats.
 */

import type { AccountsClient } from './accounts.js'
import { encryptionOf } from './core/encryption.js'
import { getOrCreateChat } from './core/messages.js'
import type {
  Credentials,
  ReadTransaction,
  Store,
  Transfer,
  WriteTransaction,
} from './core/store.js'
import {
  readPartialFile,
  recordDownloadChunk,
  recordDownloadDone,
  recordTransferFailed,
  recordUploadDone,
  recordUploadStarted,
} from './core/transfer_state.js'
import type { Encryptor } from './encryption/index.js'
import { Code } from './gen/roost/v1/messaging_pb.js'
import { isPermanent, MediaClient, TransferError } from './media_client.js'
import { sha256 } from './sha256.js'
import type { TabMessage } from './tab_leader.js'

/** Maximum number of concurrent transfers. */
const CONCURRENT_TRANSFERS_MAX = 4
/** Initial and maximum backoff after a failure. */
const BACKOFF_MS = { first: 250, max: 30_000 }

export interface FileTransfersOptions {
  store: Store
  account: Credentials
  nodes: string[]
  accounts: AccountsClient
  encryptor: () => Promise<Encryptor>
  broadcast: (message: TabMessage) => void
  stopSignal: AbortSignal
  /** Runs a write transaction if this tab is still the leader. */
  write: <Result>(fn: (tx: WriteTransaction) => Promise<Result>) => Promise<Result>
  /** Called when an upload ends, because a message in this chat may now be ready to send. */
  onReady: (chat: string) => void
  /** Called whenever the server responds. */
  onProgress?: () => void
}

/** Runs the pending transfers in the store. Only the leader tab has an instance. */
export class FileTransfers {
  readonly #options: FileTransfersOptions
  readonly #activeQueues = new Set<string>()
  /**
   * Consecutive failures and next retry time for each transfer queue. Uploads share one queue per
   * chat; every other transfer has its own.
   */
  readonly #backoffs = new Map<string, { failures: number; retryAtMs: number }>()
  readonly #media: MediaClient
  #timer?: ReturnType<typeof setTimeout>

  constructor(options: FileTransfersOptions) {
    this.#options = options
    this.#media = new MediaClient(
      options.account,
      options.nodes,
      options.stopSignal,
      options.onProgress,
    )
    options.stopSignal.addEventListener('abort', () => clearTimeout(this.#timer))
  }

  /** Starts pending transfers. Pass `resetBackoff` when connectivity is restored. */
  async schedule(resetBackoff = false): Promise<void> {
    const { store, stopSignal } = this.#options
    if (stopSignal.aborted) return
    if (resetBackoff) for (const backoff of this.#backoffs.values()) backoff.retryAtMs = 0
    const transfers = await store.read((tx) => tx.scan('transfers'))
    if (stopSignal.aborted) return
    const queues = new Map<string, { transfer: Transfer; retryAtMs: number }>()
    for (const transfer of transfers) {
      const queueKey = toQueueKey(transfer)
      if (!queues.has(queueKey) && !this.#activeQueues.has(queueKey))
        queues.set(queueKey, { transfer, retryAtMs: this.#backoffs.get(queueKey)?.retryAtMs ?? 0 })
    }
    // Transfers that keep failing must not take the slots of the others.
    const sorted = [...queues].sort(([, a], [, b]) => a.retryAtMs - b.retryAtMs)
    let nextRetryAtMs = Infinity
    for (const [queueKey, { transfer, retryAtMs }] of sorted) {
      if (this.#activeQueues.size >= CONCURRENT_TRANSFERS_MAX) break
      if (retryAtMs <= Date.now()) void this.#run(queueKey, transfer)
      else nextRetryAtMs = Math.min(nextRetryAtMs, retryAtMs)
    }
    clearTimeout(this.#timer)
    if (nextRetryAtMs < Infinity)
      this.#timer = setTimeout(() => void this.schedule(), Math.max(0, nextRetryAtMs - Date.now()))
  }

  async #run(queueKey: string, transfer: Transfer): Promise<void> {
    this.#activeQueues.add(queueKey)
    try {
      await this.#execute(transfer)
      this.#backoffs.delete(queueKey)
    } catch (error) {
      if (this.#options.stopSignal.aborted) return
      const failures = (this.#backoffs.get(queueKey)?.failures ?? 0) + 1
      // After an authentication failure, do not retry until the backoff is reset, for example when
      // the user returns to the page.
      const isUnauthenticated =
        error instanceof TransferError && error.code === Code.UNAUTHENTICATED
      const backoffMs = isUnauthenticated
        ? Infinity
        : Math.min(BACKOFF_MS.first * 2 ** failures, BACKOFF_MS.max)
      this.#backoffs.set(queueKey, { failures, retryAtMs: Date.now() + backoffMs })
      // `fetch` throws a TypeError when offline, which is not worth logging.
      if (!(error instanceof TypeError))
        console.warn('Roost: file transfer failed and will be retried:', error)
    } finally {
      this.#activeQueues.delete(queueKey)
      void this.schedule()
    }
  }

  async #execute(transfer: Transfer): Promise<void> {
    const { write, onReady } = this.#options
    const { type, chat, localId } = transfer
    if (type === 'upload' || type === 'download') {
      const completion = type === 'upload' ? this.#upload(transfer) : this.#download(transfer)
      await completion.catch((error) => {
        if (!isPermanent(error, type)) throw error
        return write((tx) => recordTransferFailed(tx, transfer, error.code))
      })
      return type === 'upload' ? onReady(chat) : undefined
    }
    await (type === 'release' ? this.#media.release(transfer) : this.#media.delete(transfer)).catch(
      (error) => {
        if (!isPermanent(error, type)) throw error
      },
    )
    await write(async (tx) => {
      const current = await tx.get('transfers', [chat, localId])
      if (current?.type === type && current.id === transfer.id)
        tx.delete('transfers', [chat, localId])
    })
  }

  async #upload(transfer: Transfer): Promise<void> {
    const { store, write } = this.#options
    const file = await store.read((tx) => tx.get('files', [transfer.chat, transfer.localId]))
    if (!file) return write((tx) => recordTransferFailed(tx, transfer, Code.INVALID))
    const digest = await sha256(file.bytes)
    let { id } = transfer
    let offset = id === undefined ? undefined : await this.#media.queryOffset({ ...transfer, id })
    if (offset === undefined) await this.#chooseKey(transfer)
    const message = await store.read((tx) => tx.get('messages', [transfer.chat, transfer.localId]))
    // Without its message, nothing says whether the file must be encrypted.
    if (message?.content.type !== 'file') return
    const { key, mimeType } = message.content.file
    const content = key
      ? await (await this.#options.encryptor()).module.sealFile(key, file.bytes)
      : new Blob([file.bytes as BlobPart], { type: mimeType })
    if (id === undefined || offset === undefined) {
      const details = !key && { filetype: content.type, sha256: toHex(digest) }
      const metadata = { to: transfer.chat, ...details }
      const uploadId = await this.#media.createUpload(content.size, metadata)
      if (!(await write((tx) => recordUploadStarted(tx, transfer, uploadId)))) return
      id = uploadId
      offset = 0
    }
    const address = { ...transfer, id }
    while (offset < content.size) {
      if (!(await this.#isStillNeeded(transfer))) return
      this.#reportProgress(transfer, offset / content.size)
      offset = await this.#media.uploadChunk(address, content, offset)
      this.#backoffs.delete(toQueueKey(transfer))
    }
    await write((tx) => recordUploadDone(tx, transfer, address.id, digest))
  }

  /** Gives a new file a key, unless its chat is known to be unencrypted. */
  async #chooseKey({ chat, localId }: Transfer): Promise<void> {
    const { store, write, account, accounts, encryptor } = this.#options
    const encryption = async (tx: ReadTransaction) =>
      encryptionOf(account, await getOrCreateChat(tx, chat))
    const context = { accounts, store: { read: store.read.bind(store), write } }
    if ((await store.read(encryption)) === 'unknown')
      await (await encryptor()).createKeyring().fetchKeys(context, chat)
    await write(async (tx) => {
      const message = await tx.get('messages', [chat, localId])
      if (message?.content.type !== 'file' || (await encryption(tx)) === 'off') return
      const { content } = message
      if (content.file.id || content.file.key) return
      const file = { ...content.file, key: crypto.getRandomValues(new Uint8Array(32)) }
      tx.put('messages', { ...message, content: { ...content, file } })
    })
  }

  async #download(transfer: Transfer): Promise<void> {
    const { store, write } = this.#options
    const message = await store.read((tx) => tx.get('messages', [transfer.chat, transfer.localId]))
    if (message?.content.type !== 'file') return
    const { sizeBytes, digest, key } = message.content.file
    let download = async (offset: number, size: number): Promise<Uint8Array> =>
      new Uint8Array(await (await this.#media.downloadChunk(transfer, offset, size)).arrayBuffer())
    if (key) {
      const { module, decrypting } = await this.#options.encryptor()
      download = decrypting(module, key, download)
    }
    const chunks = await store.read((tx) => readPartialFile(tx, transfer))
    let offset = chunks.reduce((sum, { length }) => sum + length, 0)
    while (offset < sizeBytes) {
      if (!(await this.#isStillNeeded(transfer))) return
      this.#reportProgress(transfer, offset / sizeBytes)
      const bytes = await download(offset, sizeBytes)
      if (offset + bytes.length < sizeBytes)
        await write((tx) => recordDownloadChunk(tx, transfer, offset, bytes))
      chunks.push(bytes)
      offset += bytes.length
      this.#backoffs.delete(toQueueKey(transfer))
    }
    const content = new Uint8Array(await new Blob(chunks as BlobPart[]).arrayBuffer())
    // Treat a file that does not match the digest in its message as missing.
    if (digest?.length && !bytesEqual(digest, await sha256(content)))
      throw new TransferError(Code.NOT_FOUND)
    await write((tx) => recordDownloadDone(tx, transfer, content))
  }

  /** Whether the transfer is still pending and `stopSignal` has not been aborted. */
  async #isStillNeeded({ chat, localId, type }: Transfer): Promise<boolean> {
    const current = await this.#options.store.read((tx) => tx.get('transfers', [chat, localId]))
    return current?.type === type && !this.#options.stopSignal.aborted
  }

  #reportProgress({ chat, localId }: Transfer, fraction: number): void {
    this.#options.broadcast({ type: 'progress', chat, localId, fraction })
  }
}

const toQueueKey = ({ type, chat, localId }: Transfer): string =>
  type === 'upload' ? chat : `${chat} ${localId}`

const toHex = (bytes: Uint8Array): string =>
  [...bytes].map((byte) => byte.toString(16).padStart(2, '0')).join('')

const bytesEqual = (a: Uint8Array, b: Uint8Array): boolean =>
  a.length === b.length && a.every((byte, index) => byte === b[index])
