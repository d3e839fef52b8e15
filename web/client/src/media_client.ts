/** The file API over HTTP: resumable uploads (the tus.io protocol) and ranged downloads. */

import type { Account, Transfer } from './core/store.js'
import { Code } from './gen/roost/v1/messaging_pb.js'

const CHUNK_BYTES = 512 << 10
/** Timeout for one HTTP request, which transfers at most one chunk. */
const REQUEST_TIMEOUT_MS = 60_000
/** Error codes below this value are permanent: the same request would fail again. */
const FIRST_RETRYABLE_CODE = 32

type FileAddress = Pick<Transfer, 'owner' | 'id'>

/** The server rejected a transfer request. */
export class TransferError extends Error {
  override name = 'TransferError'
  constructor(readonly code: Code) {
    super(`file transfer rejected: ${Code[code]}`)
  }
}

/** Sends file requests. If a node fails, the call rejects and the next call uses another node. */
export class MediaClient {
  #nodes: string[]

  constructor(
    private readonly account: Account,
    nodes: string[],
    private readonly stopSignal: AbortSignal,
  ) {
    this.#nodes = [...nodes]
  }

  /** Starts an upload and returns its file id. */
  async createUpload(sizeBytes: number, metadata: Record<string, string>): Promise<string> {
    const fields = Object.entries(metadata).map(([name, value]) => `${name} ${btoa(value)}`)
    const headers = { 'upload-length': `${sizeBytes}`, 'upload-metadata': fields.join(',') }
    const response = await this.#request('/media', { method: 'POST', headers })
    const id = response.headers.get('location')?.split('/').at(-1)
    if (!id) throw new TransferError(Code.UNAVAILABLE)
    return id
  }

  /** Uploads the chunk of `content` at `offset` and returns the next offset. */
  async uploadChunk(file: FileAddress, content: Blob, offset: number): Promise<number> {
    const headers = {
      'content-type': 'application/offset+octet-stream',
      'upload-offset': `${offset}`,
    }
    const body = content.slice(offset, offset + CHUNK_BYTES)
    return parseOffset(await this.#request(mediaPath(file), { method: 'PATCH', headers, body }))
  }

  /**
   * Returns the number of bytes that the server has received, or `undefined` if the upload no
   * longer exists on the server.
   */
  async queryOffset(file: FileAddress): Promise<number | undefined> {
    try {
      const response = await this.#request(mediaPath(file), { method: 'HEAD' })
      return parseOffset(response)
    } catch (error) {
      if (error instanceof TransferError && error.code === Code.NOT_FOUND) return undefined
      throw error
    }
  }

  /** Downloads the chunk at `offset`, which is never empty. */
  async downloadChunk(file: FileAddress, offset: number, sizeBytes: number): Promise<Blob> {
    const range = `bytes=${offset}-${Math.min(offset + CHUNK_BYTES, sizeBytes) - 1}`
    const response = await this.#request(mediaPath(file), { headers: { range } })
    const chunk = await response.blob()
    // A proxy may ignore the range or return its own error page.
    if (response.status !== 206 && !(offset === 0 && chunk.size === sizeBytes))
      throw new TransferError(Code.UNAVAILABLE)
    if (chunk.size === 0) throw new TransferError(Code.NOT_FOUND)
    return chunk
  }

  /** Downloads one of the user's own files, unless it is larger than `bytesMax`. */
  async downloadAll(file: FileAddress, bytesMax: number): Promise<Uint8Array> {
    const sizeBytes = await this.queryOffset(file)
    if (sizeBytes === undefined) throw new TransferError(Code.NOT_FOUND)
    if (sizeBytes > bytesMax) throw new TransferError(Code.TOO_LARGE)
    let content = new Blob()
    while (content.size < sizeBytes)
      content = new Blob([content, await this.downloadChunk(file, content.size, sizeBytes)])
    return new Uint8Array(await content.arrayBuffer())
  }

  /** Reports that this device no longer needs a file. */
  async release(file: FileAddress): Promise<void> {
    await this.#request(`${mediaPath(file)}/release`, { method: 'POST' })
  }

  /** Deletes one of the user's own files. */
  async delete(file: FileAddress): Promise<void> {
    await this.#request(mediaPath(file), { method: 'DELETE' })
  }

  async #request(path: string, init: RequestInit): Promise<Response> {
    const { account, stopSignal } = this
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
}

/**
 * Whether an error is permanent. `NOT_FOUND` is not permanent for an upload, because an upload that
 * no longer exists on the server is restarted.
 */
export function isPermanent(error: unknown, type: Transfer['type']): error is TransferError {
  if (!(error instanceof TransferError) || error.code === Code.UNAUTHENTICATED) return false
  return error.code < FIRST_RETRYABLE_CODE && !(type === 'upload' && error.code === Code.NOT_FOUND)
}

/** Returns the credentials for an HTTP `Authorization: Basic` header. */
export function basicCredentials({ user, device, key }: Account): string {
  return btoa(`${user}/${device}:${btoa(String.fromCharCode(...key))}`)
}

function mediaPath({ owner, id = '' }: FileAddress): string {
  return `/media/${encodeURIComponent(owner)}/${encodeURIComponent(id)}`
}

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
