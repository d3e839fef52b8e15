/**
 * Files between this device and the server, over HTTP: uploads by the protocol of tus.io, and downloads in pieces.
 *
 * The store says what is to do, so it goes on after the end of a page. A piece that fails is sent again to the next node. Files of one
 * chat are uploaded in order, and other chats do not wait for them.
 */

import { begun, failed, loaded, uploaded } from './core/files.js'
import type { Account, Store, Transfer, Writer } from './core/store.js'
import { Code } from './gen/roost/v1/messaging_pb.js'
import type { Told } from './owner.js'

const PIECE_BYTES = 512 << 10
/** How many files move at the same time. */
const BUSY_MAX = 4
/** How long a request for a piece may take. */
const ANSWER_WITHIN_MS = 60_000
/** First and longest pause after a failure. */
const PAUSE_MS = { first: 250, longest: 30_000 }
/** Codes below are final: the same request fails again. */
const FIRST_RETRYABLE = 32

export interface FilesOptions {
  store: Store
  account: Account
  nodes: string[]
  tell: (told: Told) => void
  lost: AbortSignal
  /** Changes the store if this page still owns the session. */
  write: <Result>(work: (rows: Writer) => Promise<Result>) => Promise<Result>
  /** An upload has ended, so a message of this chat may be ready to be sent. */
  onReady: (chat: string) => void
}

/** The server has refused a request. */
class Refused extends Error {
  override name = 'Refused'
  constructor(readonly code: Code) {
    super(`the server refuses a file: ${Code[code]}`)
  }
}

export class Files {
  readonly #options: FilesOptions
  readonly #busy = new Set<string>()
  /** Failures since the last success, and when to try again. */
  readonly #paused = new Map<string, { failures: number; untilMs: number }>()
  #nodes: string[]
  #timer?: ReturnType<typeof setTimeout>

  constructor(options: FilesOptions) {
    this.#options = options
    this.#nodes = [...options.nodes]
    options.lost.addEventListener('abort', () => clearTimeout(this.#timer))
  }

  /** Begins what is to do. `isBack` ends all pauses, because the network is back. */
  async wake(isBack = false): Promise<void> {
    const { store, lost } = this.#options
    if (lost.aborted) return
    if (isBack) this.#paused.forEach((pause) => (pause.untilMs = 0))
    const transfers = await store.read((rows) => rows.scan('transfers'))
    if (lost.aborted) return
    const seen = new Set<string>()
    let next = Infinity
    for (const transfer of transfers) {
      const lane = transfer.is === 'upload' ? transfer.chat : `${transfer.chat} ${transfer.order}`
      const untilMs = this.#paused.get(lane)?.untilMs ?? 0
      const isFirst = !seen.has(lane) && !this.#busy.has(lane)
      seen.add(lane)
      if (!isFirst || this.#busy.size >= BUSY_MAX) continue
      if (untilMs <= Date.now()) void this.#run(lane, transfer)
      else next = Math.min(next, untilMs)
    }
    clearTimeout(this.#timer)
    if (next < Infinity) this.#timer = setTimeout(() => void this.wake(), Math.max(0, next - Date.now()))
  }

  async #run(lane: string, transfer: Transfer): Promise<void> {
    this.#busy.add(lane)
    try {
      await this.#move(transfer)
      this.#paused.delete(lane)
    } catch (error) {
      if (this.#options.lost.aborted) return
      const failures = (this.#paused.get(lane)?.failures ?? 0) + 1
      // A device that may not log in waits until a person looks at the page again.
      const isOut = error instanceof Refused && error.code === Code.UNAUTHENTICATED
      const pause = isOut ? Infinity : Math.min(PAUSE_MS.first * 2 ** failures, PAUSE_MS.longest)
      this.#paused.set(lane, { failures, untilMs: Date.now() + pause })
      // Without a connection, this is no news.
      if (!(error instanceof TypeError)) console.warn('Roost tries a file again later:', error)
    } finally {
      this.#busy.delete(lane)
      this.#options.tell({ is: 'changed', chats: [transfer.chat] })
      void this.wake()
    }
  }

  async #move(transfer: Transfer): Promise<void> {
    const { write, onReady } = this.#options
    const { is, chat, order } = transfer
    if (is === 'upload' || is === 'load') {
      const moving = is === 'upload' ? this.#upload(transfer) : this.#load(transfer)
      await moving.catch((error) => {
        if (!isFinal(error, is)) throw error
        return write((rows) => failed(rows, transfer, error.code))
      })
      return is === 'upload' ? onReady(chat) : undefined
    }
    const [path, method] = is === 'release' ? [`${pathOf(transfer)}/release`, 'POST'] : [pathOf(transfer), 'DELETE']
    await this.#ask(path, { method }).catch((error) => {
      if (!isFinal(error, is)) throw error
    })
    await write(async (rows) => rows.delete('transfers', [chat, order]))
  }

  async #upload(transfer: Transfer): Promise<void> {
    const { store, write } = this.#options
    const stored = await store.read((rows) => rows.get('files', [transfer.chat, transfer.order]))
    if (!stored) return write((rows) => failed(rows, transfer, Code.INVALID))
    const message = await store.read((rows) => rows.get('messages', [transfer.chat, transfer.order]))
    const content = new Blob([stored.bytes as BlobPart], { type: message?.content.is === 'file' ? message.content.file.type : '' })
    const digest = await digestOf(stored.bytes)
    let { id } = transfer
    let offset = id === undefined ? undefined : await this.#offset({ ...transfer, id })
    if (id === undefined || offset === undefined) {
      const begin = await this.#ask('/media', {
        method: 'POST',
        headers: { 'upload-length': `${content.size}`, 'upload-metadata': metadata(transfer.chat, content.type, digest) },
      })
      const place = begin.headers.get('location')?.split('/').at(-1) ?? ''
      if (!place) throw new Refused(Code.UNAVAILABLE)
      if (!(await write((rows) => begun(rows, transfer, place)))) return
      id = place
      offset = 0
    }
    while (offset < content.size) {
      if (!(await this.#isWanted(transfer))) return
      this.#progress(transfer, offset / content.size)
      const sent = await this.#ask(pathOf({ ...transfer, id }), {
        method: 'PATCH',
        headers: { 'content-type': 'application/offset+octet-stream', 'upload-offset': `${offset}` },
        body: content.slice(offset, offset + PIECE_BYTES),
      })
      offset = offsetOf(sent)
    }
    const place = id
    await write((rows) => uploaded(rows, transfer, place, digest))
  }

  /** How much of an upload the server has. Nothing if it has forgotten the upload. */
  async #offset(transfer: Transfer): Promise<number | undefined> {
    try {
      const known = await this.#ask(pathOf(transfer), { method: 'HEAD' })
      return offsetOf(known)
    } catch (error) {
      if (error instanceof Refused && error.code === Code.NOT_FOUND) return undefined
      throw error
    }
  }

  async #load(transfer: Transfer): Promise<void> {
    const { store, write } = this.#options
    const message = await store.read((rows) => rows.get('messages', [transfer.chat, transfer.order]))
    if (message?.content.is !== 'file') return
    const { bytes, digest } = message.content.file
    const parts: Blob[] = []
    for (let offset = 0; offset < bytes; ) {
      if (!(await this.#isWanted(transfer))) return
      this.#progress(transfer, offset / bytes)
      const range = `bytes=${offset}-${Math.min(offset + PIECE_BYTES, bytes) - 1}`
      const answer = await this.#ask(pathOf(transfer), { headers: { range } })
      const part = await answer.blob()
      // A proxy may ignore the range, or send a page of its own.
      if (answer.status !== 206 && !(offset === 0 && part.size === bytes)) throw new Refused(Code.UNAVAILABLE)
      if (part.size === 0) throw new Refused(Code.NOT_FOUND)
      parts.push(part)
      offset += part.size
    }
    const content = new Uint8Array(await new Blob(parts).arrayBuffer())
    // The sender has announced another file.
    if (digest?.length && !isSame(digest, await digestOf(content))) throw new Refused(Code.NOT_FOUND)
    await write((rows) => loaded(rows, transfer, content))
  }

  /** Whether the message still exists. */
  async #isWanted({ chat, order, is }: Transfer): Promise<boolean> {
    const known = await this.#options.store.read((rows) => rows.get('transfers', [chat, order]))
    return known?.is === is && !this.#options.lost.aborted
  }

  async #ask(path: string, init: RequestInit): Promise<Response> {
    const { account, lost } = this.#options
    const [node = ''] = this.#nodes
    const headers = { ...init.headers, authorization: `Basic ${credential(account)}`, 'tus-resumable': '1.0.0' }
    const signal = AbortSignal.any([lost, AbortSignal.timeout(ANSWER_WITHIN_MS)])
    const answer = await fetch(`${node}${path}`, { ...init, headers, signal, cache: 'no-store' }).catch((error) => {
      this.#nodes = [...this.#nodes.slice(1), node]
      throw error
    })
    if (answer.ok) return answer
    const code = await codeOf(answer, init.method)
    if (code === Code.UNAVAILABLE) this.#nodes = [...this.#nodes.slice(1), node]
    throw new Refused(code)
  }

  #progress({ chat, order }: Transfer, done: number): void {
    this.#options.tell({ is: 'progress', chat, order, done })
  }
}

/** Whether a request would fail again. An upload that the server has forgotten begins anew. */
function isFinal(error: unknown, is: Transfer['is']): error is Refused {
  if (!(error instanceof Refused) || error.code === Code.UNAUTHENTICATED) return false
  return error.code < FIRST_RETRYABLE && !(is === 'upload' && error.code === Code.NOT_FOUND)
}

/** The value of the header `authorization`, after `Basic`. */
export function credential({ user, device, key }: Account): string {
  return btoa(`${user}/${device}:${btoa(String.fromCharCode(...key))}`)
}

function pathOf({ owner, id = '' }: Pick<Transfer, 'owner' | 'id'>): string {
  return `/media/${encodeURIComponent(owner)}/${encodeURIComponent(id)}`
}

function metadata(to: string, type: string, digest: Uint8Array): string {
  const digits = [...digest].map((byte) => byte.toString(16).padStart(2, '0')).join('')
  const fields = Object.entries({ to, filetype: type, sha256: digits })
  return fields.map(([name, value]) => `${name} ${btoa(value)}`).join(',')
}

async function digestOf(bytes: Uint8Array): Promise<Uint8Array> {
  return new Uint8Array(await crypto.subtle.digest('SHA-256', bytes as BufferSource))
}

const isSame = (a: Uint8Array, b: Uint8Array): boolean => a.length === b.length && a.every((byte, at) => byte === b[at])

function offsetOf({ headers }: Response): number {
  const offset = Number(headers.get('upload-offset') ?? NaN)
  if (!Number.isSafeInteger(offset)) throw new Refused(Code.UNAVAILABLE)
  return offset
}

/** Only a node's own error is final: a proxy may answer with any status while it has no node. */
async function codeOf(answer: Response, method?: string): Promise<Code> {
  const error = (await answer.json().catch(() => undefined)) as { code?: unknown } | null | undefined
  const named: unknown = typeof error?.code === 'string' ? Code[error.code as keyof typeof Code] : undefined
  if (typeof named === 'number') return named
  // These two have no body. After the first, an upload only starts again.
  const isMissing = (method === 'HEAD' && answer.status === 404) || answer.status === 416
  return isMissing ? Code.NOT_FOUND : Code.UNAVAILABLE
}
