/**
 * The file API over HTTP: resumable uploads (the tus.io protocol) and ranged downloads.
 *
 * Files move in chunks that are sized to take `CHUNK_DURATION_MS` at the measured rate. On a slow
 * link, this keeps the progress of an upload observable, bounds the loss from an interruption, and
 * keeps the link's queue short enough for the session's pings.
 */

import type { Credentials, Transfer } from './core/store.js'
import { Code } from './gen/roost/v1/messaging_pb.js'

const CHUNK_DURATION_MS = 2_000
const CHUNK_BYTES = { min: 16 << 10, max: 512 << 10 }
/**
 * Timeout for a response, and for its next bytes. It doubles whenever it expires, in case the link
 * is only slow.
 */
const STALL_TIMEOUT_MS = { first: 15_000, max: 60_000 }
/** Error codes below this value are permanent: the same request would fail again. */
const FIRST_RETRYABLE_CODE = 32

type FileAddress = Pick<Transfer, 'owner' | 'id'>

/** A response with as much of its body as has arrived. */
type Reply = Pick<Response, 'ok' | 'status' | 'headers'> & { body: Blob }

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
  #stallTimeoutMs = STALL_TIMEOUT_MS.first
  /** Size of the next chunk. Callers pass the same address object throughout one attempt. */
  readonly #chunkBytes = new WeakMap<FileAddress, number>()
  /** The bytes that an interrupted `downloadAll` has received. */
  #partial?: { id?: string; content: Blob }

  constructor(
    private readonly account: Credentials,
    nodes: string[],
    private readonly stopSignal: AbortSignal,
    private readonly onProgress?: () => void,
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
    const body = content.slice(offset, offset + (this.#chunkBytes.get(file) ?? CHUNK_BYTES.min))
    const startedAtMs = performance.now()
    const response = await this.#request(mediaPath(file), { method: 'PATCH', headers, body })
    const nextOffset = parseOffset(response)
    if (nextOffset <= offset) throw new TransferError(Code.UNAVAILABLE)
    this.#finishChunk(file, nextOffset - offset, startedAtMs)
    return nextOffset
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
    const end = Math.min(offset + (this.#chunkBytes.get(file) ?? CHUNK_BYTES.min), sizeBytes)
    const headers = { range: `bytes=${offset}-${end - 1}` }
    const startedAtMs = performance.now()
    const { status, body: chunk } = await this.#request(mediaPath(file), { headers })
    // A proxy may ignore the range or return its own error page.
    if (chunk.size === 0 || (status !== 206 && !(offset === 0 && chunk.size === sizeBytes)))
      throw new TransferError(Code.UNAVAILABLE)
    this.#finishChunk(file, chunk.size, startedAtMs)
    return chunk
  }

  /** Downloads one of the user's own files, unless it exceeds `bytesMax`. A retry resumes. */
  async downloadAll(file: FileAddress, bytesMax: number): Promise<Uint8Array> {
    const sizeBytes = await this.queryOffset(file)
    if (sizeBytes === undefined) {
      // A response to HEAD has no body, so only a GET shows whether a proxy sent it.
      await this.downloadChunk(file, 0, 1)
      throw new TransferError(Code.UNAVAILABLE)
    }
    if (sizeBytes > bytesMax) throw new TransferError(Code.TOO_LARGE)
    let content = (this.#partial?.id === file.id && this.#partial?.content) || new Blob()
    while (content.size < sizeBytes) {
      content = new Blob([content, await this.downloadChunk(file, content.size, sizeBytes)])
      this.#partial = { id: file.id, content }
    }
    this.#partial = undefined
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

  #finishChunk(file: FileAddress, sizeBytes: number, startedAtMs: number): void {
    const elapsedMs = performance.now() - startedAtMs
    const bytes = Math.floor((sizeBytes * CHUNK_DURATION_MS) / elapsedMs)
    this.#chunkBytes.set(file, Math.min(Math.max(bytes, CHUNK_BYTES.min), CHUNK_BYTES.max))
    if (elapsedMs < CHUNK_DURATION_MS) this.#stallTimeoutMs = STALL_TIMEOUT_MS.first
  }

  async #request(path: string, init: RequestInit): Promise<Reply> {
    const [node = ''] = this.#nodes
    const headers = {
      ...init.headers,
      authorization: `Basic ${basicCredentials(this.account)}`,
      'tus-resumable': '1.0.0',
    }
    const response = await this.#fetch(node, path, { ...init, headers, cache: 'no-store' })
    if (response.ok) return response
    const code = await parseErrorCode(response, init.method)
    if (code === Code.UNAVAILABLE) this.#avoid(node)
    throw new TransferError(code)
  }

  /** Reads a response until it ends, fails or stalls. */
  async #fetch(node: string, path: string, init: RequestInit): Promise<Reply> {
    const stall = new AbortController()
    const watch = async <Result>(step: Promise<Result>): Promise<Result> => {
      const timeoutMs = this.#stallTimeoutMs
      const timer = setTimeout(() => {
        this.#stallTimeoutMs = Math.min(2 * timeoutMs, STALL_TIMEOUT_MS.max)
        stall.abort()
      }, timeoutMs)
      try {
        const result = await step
        this.onProgress?.()
        return result
      } catch (error) {
        this.#avoid(node)
        throw error
      } finally {
        clearTimeout(timer)
      }
    }
    const signal = AbortSignal.any([this.stopSignal, stall.signal])
    const { ok, status, headers, body } = await watch(fetch(node + path, { ...init, signal }))
    const reader = body?.getReader()
    const pieces: BlobPart[] = []
    while (reader) {
      const piece = await watch(reader.read()).catch(() => undefined)
      if (!piece?.value) break
      pieces.push(piece.value)
    }
    return { ok, status, headers, body: new Blob(pieces) }
  }

  #avoid(node: string): void {
    this.#nodes = [...this.#nodes.filter((other) => other !== node), node]
  }
}

/**
 * Whether an error is permanent. An upload that no longer exists on the server is restarted, a
 * removed device may sign in again, and a suspension may be lifted.
 */
export function isPermanent(error: unknown, type: Transfer['type']): error is TransferError {
  if (
    !(error instanceof TransferError) ||
    [Code.UNAUTHENTICATED, Code.DEVICE_WIPED].includes(error.code)
  )
    return false
  if (type === 'download')
    return [Code.NOT_FOUND, Code.INVALID, Code.TOO_LARGE].includes(error.code)
  return error.code < FIRST_RETRYABLE_CODE && !(type === 'upload' && error.code === Code.NOT_FOUND)
}

/** Returns the credentials for an HTTP `Authorization: Basic` header. */
export function basicCredentials({ user, device, key }: Credentials): string {
  return btoa(`${user}/${device}:${btoa(String.fromCharCode(...key))}`)
}

function mediaPath({ owner, id = '' }: FileAddress): string {
  return `/media/${encodeURIComponent(owner)}/${encodeURIComponent(id)}`
}

function parseOffset({ headers }: Reply): number {
  const offset = Number(headers.get('upload-offset') ?? NaN)
  if (!Number.isSafeInteger(offset)) throw new TransferError(Code.UNAVAILABLE)
  return offset
}

/**
 * Returns the error code of a failed response. A response without a Roost error code is normally
 * treated as retryable, because a proxy that cannot reach a node may return any HTTP status.
 */
async function parseErrorCode(response: Reply, method?: string): Promise<Code> {
  const error = (await response.body
    .text()
    .then(JSON.parse)
    .catch(() => undefined)) as { code?: unknown } | null | undefined
  const code: unknown =
    typeof error?.code === 'string' ? Code[error.code as keyof typeof Code] : undefined
  if (typeof code === 'number') return code
  // Responses to HEAD and 416 responses do not have a body, so use the HTTP status. A 404 to HEAD
  // is safe to trust even if it came from a proxy, because it only restarts the upload.
  const isMissing = (method === 'HEAD' && response.status === 404) || response.status === 416
  return isMissing ? Code.NOT_FOUND : Code.UNAVAILABLE
}
