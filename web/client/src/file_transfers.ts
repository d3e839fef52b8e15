/**
 * File transfers over HTTP: resumable uploads (the tus.io protocol) and ranged downloads.
 *
 * Pending transfers are kept in the store, so they resume after the page is closed. A failed chunk
 * is retried on the next node. Files within a chat are uploaded in order, without blocking other
 * chats.
 */

import type { Account, Store, Transfer, WriteTransaction } from './core/store.js'
import {
  recordDownloadDone,
  recordTransferFailed,
  recordUploadDone,
  recordUploadStarted,
} from './core/transfer_state.js'
import { Code } from './gen/roost/v1/messaging_pb.js'
import type { TabMessage } from './tab_leader.js'

const CHUNK_BYTES = 512 << 10
/** Maximum number of concurrent transfers. */
const CONCURRENT_TRANSFERS_MAX = 4
/** Timeout for one HTTP request, which transfers at most one chunk. */
const REQUEST_TIMEOUT_MS = 60_000
/** Initial and maximum backoff after a failure. */
const BACKOFF_MS = { first: 250, max: 30_000 }
/** Error codes below this value are permanent: the same request would fail again. */
const FIRST_RETRYABLE_CODE = 32

export interface FileTransfersOptions {
  store: Store
  account: Account
  nodes: string[]
  broadcast: (message: TabMessage) => void
  stopSignal: AbortSignal
  /** Runs a write transaction if this tab is still the leader. */
  write: <Result>(fn: (tx: WriteTransaction) => Promise<Result>) => Promise<Result>
  /** Called when an upload ends, because a message in this chat may now be ready to send. */
  onReady: (chat: string) => void
}

/** The server rejected a transfer request. */
class TransferError extends Error {
  override name = 'TransferError'
  constructor(readonly code: Code) {
    super(`file transfer rejected: ${Code[code]}`)
  }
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
  #nodes: string[]
  #timer?: ReturnType<typeof setTimeout>

  constructor(options: FileTransfersOptions) {
    this.#options = options
    this.#nodes = [...options.nodes]
    options.stopSignal.addEventListener('abort', () => clearTimeout(this.#timer))
  }

  /** Starts pending transfers. Pass `resetBackoff` when connectivity is restored. */
  async schedule(resetBackoff = false): Promise<void> {
    const { store, stopSignal } = this.#options
    if (stopSignal.aborted) return
    if (resetBackoff) for (const backoff of this.#backoffs.values()) backoff.retryAtMs = 0
    const transfers = await store.read((tx) => tx.scan('transfers'))
    if (stopSignal.aborted) return
    const seenQueues = new Set<string>()
    let nextRetryAtMs = Infinity
    for (const transfer of transfers) {
      const queueKey =
        transfer.type === 'upload' ? transfer.chat : `${transfer.chat} ${transfer.sortKey}`
      const retryAtMs = this.#backoffs.get(queueKey)?.retryAtMs ?? 0
      const isNextInQueue = !seenQueues.has(queueKey) && !this.#activeQueues.has(queueKey)
      seenQueues.add(queueKey)
      if (!isNextInQueue || this.#activeQueues.size >= CONCURRENT_TRANSFERS_MAX) continue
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
      this.#options.broadcast({ type: 'changed', chats: [transfer.chat] })
      void this.schedule()
    }
  }

  async #execute(transfer: Transfer): Promise<void> {
    const { write, onReady } = this.#options
    const { type, chat, sortKey } = transfer
    if (type === 'upload' || type === 'download') {
      const completion = type === 'upload' ? this.#upload(transfer) : this.#download(transfer)
      await completion.catch((error) => {
        if (!isPermanent(error, type)) throw error
        return write((tx) => recordTransferFailed(tx, transfer, error.code))
      })
      return type === 'upload' ? onReady(chat) : undefined
    }
    const [path, method] =
      type === 'release'
        ? [`${mediaPath(transfer)}/release`, 'POST']
        : [mediaPath(transfer), 'DELETE']
    await this.#request(path, { method }).catch((error) => {
      if (!isPermanent(error, type)) throw error
    })
    await write(async (tx) => tx.delete('transfers', [chat, sortKey]))
  }

  async #upload(transfer: Transfer): Promise<void> {
    const { store, write } = this.#options
    const file = await store.read((tx) => tx.get('files', [transfer.chat, transfer.sortKey]))
    if (!file) return write((tx) => recordTransferFailed(tx, transfer, Code.INVALID))
    const message = await store.read((tx) => tx.get('messages', [transfer.chat, transfer.sortKey]))
    const content = new Blob([file.bytes as BlobPart], {
      type: message?.content.type === 'file' ? message.content.file.mimeType : '',
    })
    const digest = await sha256(file.bytes)
    let { id } = transfer
    let offset = id === undefined ? undefined : await this.#queryOffset({ ...transfer, id })
    if (id === undefined || offset === undefined) {
      const response = await this.#request('/media', {
        method: 'POST',
        headers: {
          'upload-length': `${content.size}`,
          'upload-metadata': uploadMetadata(transfer.chat, content.type, digest),
        },
      })
      const uploadId = response.headers.get('location')?.split('/').at(-1) ?? ''
      if (!uploadId) throw new TransferError(Code.UNAVAILABLE)
      if (!(await write((tx) => recordUploadStarted(tx, transfer, uploadId)))) return
      id = uploadId
      offset = 0
    }
    while (offset < content.size) {
      if (!(await this.#isStillNeeded(transfer))) return
      this.#reportProgress(transfer, offset / content.size)
      const response = await this.#request(mediaPath({ ...transfer, id }), {
        method: 'PATCH',
        headers: {
          'content-type': 'application/offset+octet-stream',
          'upload-offset': `${offset}`,
        },
        body: content.slice(offset, offset + CHUNK_BYTES),
      })
      offset = parseOffset(response)
    }
    const uploadId = id
    await write((tx) => recordUploadDone(tx, transfer, uploadId, digest))
  }

  /**
   * Returns the number of bytes that the server has received, or `undefined` if the upload no
   * longer exists on the server.
   */
  async #queryOffset(transfer: Transfer): Promise<number | undefined> {
    try {
      const response = await this.#request(mediaPath(transfer), { method: 'HEAD' })
      return parseOffset(response)
    } catch (error) {
      if (error instanceof TransferError && error.code === Code.NOT_FOUND) return undefined
      throw error
    }
  }

  async #download(transfer: Transfer): Promise<void> {
    const { store, write } = this.#options
    const message = await store.read((tx) => tx.get('messages', [transfer.chat, transfer.sortKey]))
    if (message?.content.type !== 'file') return
    const { sizeBytes, digest } = message.content.file
    const chunks: Blob[] = []
    for (let offset = 0; offset < sizeBytes; ) {
      if (!(await this.#isStillNeeded(transfer))) return
      this.#reportProgress(transfer, offset / sizeBytes)
      const range = `bytes=${offset}-${Math.min(offset + CHUNK_BYTES, sizeBytes) - 1}`
      const response = await this.#request(mediaPath(transfer), { headers: { range } })
      const chunk = await response.blob()
      // A proxy may ignore the range or return its own error page.
      if (response.status !== 206 && !(offset === 0 && chunk.size === sizeBytes))
        throw new TransferError(Code.UNAVAILABLE)
      if (chunk.size === 0) throw new TransferError(Code.NOT_FOUND)
      chunks.push(chunk)
      offset += chunk.size
    }
    const content = new Uint8Array(await new Blob(chunks).arrayBuffer())
    // Treat a file that does not match the digest in its message as missing.
    if (digest?.length && !bytesEqual(digest, await sha256(content)))
      throw new TransferError(Code.NOT_FOUND)
    await write((tx) => recordDownloadDone(tx, transfer, content))
  }

  /** Whether the transfer is still pending and `stopSignal` has not been aborted. */
  async #isStillNeeded({ chat, sortKey, type }: Transfer): Promise<boolean> {
    const current = await this.#options.store.read((tx) => tx.get('transfers', [chat, sortKey]))
    return current?.type === type && !this.#options.stopSignal.aborted
  }

  async #request(path: string, init: RequestInit): Promise<Response> {
    const { account, stopSignal } = this.#options
    const [node = ''] = this.#nodes
    const headers = {
      ...init.headers,
      authorization: `Basic ${basicCredentials(account)}`,
      'tus-resumable': '1.0.0',
    }
    const signal = AbortSignal.any([stopSignal, AbortSignal.timeout(REQUEST_TIMEOUT_MS)])
    const response = await fetch(`${node}${path}`, {
      ...init,
      headers,
      signal,
      cache: 'no-store',
    }).catch((error) => {
      this.#nodes = [...this.#nodes.slice(1), node]
      throw error
    })
    if (response.ok) return response
    const code = await parseErrorCode(response, init.method)
    if (code === Code.UNAVAILABLE) this.#nodes = [...this.#nodes.slice(1), node]
    throw new TransferError(code)
  }

  #reportProgress({ chat, sortKey }: Transfer, fraction: number): void {
    this.#options.broadcast({ type: 'progress', chat, sortKey, fraction })
  }
}

/**
 * Whether an error is permanent. `NOT_FOUND` is not permanent for an upload, because an upload that
 * no longer exists on the server is restarted.
 */
function isPermanent(error: unknown, type: Transfer['type']): error is TransferError {
  if (!(error instanceof TransferError) || error.code === Code.UNAUTHENTICATED) return false
  return error.code < FIRST_RETRYABLE_CODE && !(type === 'upload' && error.code === Code.NOT_FOUND)
}

/** Returns the credentials for an HTTP `Authorization: Basic` header. */
export function basicCredentials({ user, device, key }: Account): string {
  return btoa(`${user}/${device}:${btoa(String.fromCharCode(...key))}`)
}

function mediaPath({ owner, id = '' }: Pick<Transfer, 'owner' | 'id'>): string {
  return `/media/${encodeURIComponent(owner)}/${encodeURIComponent(id)}`
}

function uploadMetadata(to: string, type: string, digest: Uint8Array): string {
  const hexDigest = [...digest].map((byte) => byte.toString(16).padStart(2, '0')).join('')
  const fields = Object.entries({ to, filetype: type, sha256: hexDigest })
  return fields.map(([name, value]) => `${name} ${btoa(value)}`).join(',')
}

async function sha256(bytes: Uint8Array): Promise<Uint8Array> {
  return new Uint8Array(await crypto.subtle.digest('SHA-256', bytes as BufferSource))
}

const bytesEqual = (a: Uint8Array, b: Uint8Array): boolean =>
  a.length === b.length && a.every((byte, index) => byte === b[index])

function parseOffset({ headers }: Response): number {
  const offset = Number(headers.get('upload-offset') ?? NaN)
  if (!Number.isSafeInteger(offset)) throw new TransferError(Code.UNAVAILABLE)
  return offset
}

/**
 * Returns the error code of a failed response. A response without a Roost error code is normally
 * treated as retryable, because a proxy that cannot reach a node may return any HTTP status.
 */
async function parseErrorCode(response: Response, method?: string): Promise<Code> {
  const error = (await response.json().catch(() => undefined)) as
    | { code?: unknown }
    | null
    | undefined
  const code: unknown =
    typeof error?.code === 'string' ? Code[error.code as keyof typeof Code] : undefined
  if (typeof code === 'number') return code
  // Responses to HEAD and 416 responses do not have a body, so use the HTTP status. A 404 to HEAD
  // is safe to trust even if it came from a proxy, because it only restarts the upload.
  const isMissing = (method === 'HEAD' && response.status === 404) || response.status === 416
  return isMissing ? Code.NOT_FOUND : Code.UNAVAILABLE
}
