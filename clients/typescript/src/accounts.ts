/**
 * Typed client for the account API over gRPC-Web; see `proto/api/roost/accounts/v1/accounts.proto`.
 * Every method rejects with {@link ServerError}.
 */

import { type Client, ConnectError, createClient, type Interceptor } from '@connectrpc/connect'
import { createGrpcWebTransport } from '@connectrpc/connect-web'
import { ServerError } from './core/errors.js'
import type { Credentials } from './core/store.js'
import { Accounts } from './gen/roost/accounts/v1/accounts_pb.js'
import { Code, ErrorSchema } from './gen/roost/v1/messaging_pb.js'
import { basicCredentials } from './media_client.js'

/** Client for the account API. Every method rejects with {@link ServerError}. */
export type AccountsClient = Client<typeof Accounts>

/** Timeout for one node's response, and for its next bytes. */
const REQUEST_TIMEOUT_MS = 15_000

const RATE_LIMIT_CODES = [Code.TOO_MANY_REQUESTS, Code.OVERLOADED]
const DELAY_MIN_MS = 250
/**
 * Longest server-suggested delay that a call waits out before retrying automatically. If the server
 * suggests a longer one, the error is thrown to the caller.
 */
const DELAY_MAX_MS = 15_000
/** Maximum total time that one call spends waiting between retries. */
const TOTAL_DELAY_MAX_MS = 60_000

/**
 * Creates a client that authenticates as the device that `getAccount` returns. `stopSignal` aborts
 * its requests.
 */
export function createAccountsClient(
  nodes: string[],
  getAccount: () => Credentials | undefined,
  stopSignal?: AbortSignal,
): AccountsClient {
  const authorize: Interceptor = (next) => (request) => {
    const account = getAccount()
    if (account) request.header.set('authorization', `Basic ${basicCredentials(account)}`)
    return next(request)
  }
  const client = createClient(
    Accounts,
    createGrpcWebTransport({
      baseUrl: '/',
      interceptors: [authorize],
      fetch: fetchWithFailover(nodes, stopSignal),
    }),
  )
  return new Proxy(client, {
    get(target, name) {
      const call: unknown = Reflect.get(target, name)
      if (typeof call !== 'function') return call
      return (...args: unknown[]) =>
        withRetries(() =>
          Promise.resolve(call.apply(target, args)).catch((error) =>
            Promise.reject(toServerError(error)),
          ),
        )
    },
  })
}

/** Retries a rate-limited call if the server suggests a short delay. */
export async function withRetries<T>(call: () => Promise<T>): Promise<T> {
  for (let waitedMs = 0; ;) {
    try {
      return await call()
    } catch (error) {
      if (
        !(
          error instanceof ServerError &&
          RATE_LIMIT_CODES.includes(error.code) &&
          error.retryAfterMs > 0
        )
      )
        throw error
      const delayMs = Math.max(error.retryAfterMs, DELAY_MIN_MS)
      waitedMs += delayMs
      if (delayMs > DELAY_MAX_MS || waitedMs > TOTAL_DELAY_MAX_MS) throw error
      // Jitter keeps clients from retrying all at once.
      await new Promise((resolve) => setTimeout(resolve, delayMs * (1 + Math.random() / 4)))
    }
  }
}

/**
 * Tries each node in turn, starting with the last one that responded. Calls are safe to retry; see
 * docs/reference/protocol.md.
 */
function fetchWithFailover(nodes: string[], stopSignal?: AbortSignal): typeof fetch {
  let preferredIndex = 0
  return async (path, init) => {
    const signal = AbortSignal.any([stopSignal ?? [], init?.signal ?? []].flat())
    let lastError: unknown
    for (const node of [...nodes.slice(preferredIndex), ...nodes.slice(0, preferredIndex)]) {
      try {
        const response = await fetchWithTimeout(`${node}${String(path)}`, signal, init)
        preferredIndex = nodes.indexOf(node)
        return response
      } catch (error) {
        lastError = error
      }
    }
    throw lastError
  }
}

/**
 * Fetches a complete response. It fails if the node stalls, even in the middle of the body, but not
 * merely because the link is slow.
 */
async function fetchWithTimeout(
  url: string,
  signal: AbortSignal,
  init?: RequestInit,
): Promise<Response> {
  const timeout = new AbortController()
  let timer: ReturnType<typeof setTimeout> | undefined
  const restartTimer = (extraMs = 0): void => {
    clearTimeout(timer)
    timer = setTimeout(
      () => timeout.abort(new Error('the request timed out')),
      REQUEST_TIMEOUT_MS + extraMs,
    )
  }
  try {
    // The progress of a request is unknown, so allow a second for each whole KiB, as in an avatar.
    restartTimer(1_000 * (((init?.body as Uint8Array | undefined)?.length ?? 0) >> 10))
    const response = await fetch(url, {
      ...init,
      signal: AbortSignal.any([timeout.signal, signal]),
    })
    const reader = response.body?.getReader()
    const pieces: BlobPart[] = []
    for (let piece = await reader?.read(); piece?.value; piece = await reader?.read()) {
      pieces.push(piece.value)
      restartTimer()
    }
    return new Response(new Blob(pieces), response)
  } finally {
    clearTimeout(timer)
  }
}

/** Whether a code means that the device was removed from its account. */
export const isDeviceRemovedCode = (code: Code): boolean =>
  [Code.UNAUTHENTICATED, Code.REGISTERED_ELSEWHERE, Code.DEVICE_WIPED].includes(code)

/** Whether the server has rejected a request itself, so that repeating it is pointless. */
export const isFinal = (error: unknown): boolean =>
  error instanceof ServerError && !error.isRetryable && !isDeviceRemovedCode(error.code)

function toServerError(error: unknown): unknown {
  if (!(error instanceof ConnectError)) return error
  const [detail] = error.findDetails(ErrorSchema)
  if (!detail) return new ServerError(Code.UNAVAILABLE, error.rawMessage, 0, true)
  return new ServerError(detail.code, detail.message, Number(detail.retryAfterMs), detail.retryable)
}
