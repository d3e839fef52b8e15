/**
 * Typed client for the account API over gRPC-Web; see `proto/api/roost/accounts/v1/accounts.proto`.
 * Every method rejects with {@link ServerError}.
 */

import { type Client, ConnectError, createClient, type Interceptor } from '@connectrpc/connect'
import { createGrpcWebTransport } from '@connectrpc/connect-web'
import type { Account } from './core/store.js'
import { Accounts } from './gen/roost/accounts/v1/accounts_pb.js'
import { Code, ErrorSchema } from './gen/roost/v1/messaging_pb.js'
import { basicCredentials } from './media_client.js'

/** Client for the account API. Every method rejects with {@link ServerError}. */
export type AccountsClient = Client<typeof Accounts>

/**
 * Thrown when the server rejects a request, or with the code `UNAVAILABLE` if none of the nodes
 * responds.
 */
export class ServerError extends Error {
  override name = 'ServerError'
  constructor(
    readonly code: Code,
    message: string,
    /** Suggested delay before the next attempt, in milliseconds. 0 if the server gave no hint. */
    readonly retryAfterMs: number,
    /**
     * Whether the same request may succeed later. This is valid even if `code` comes from a newer
     * server and is unknown to this client.
     */
    readonly isRetryable = false,
  ) {
    super(message)
  }
}

/** Timeout for one request to one node. */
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

/** Creates a client that authenticates as the device that `getAccount` returns. */
export function createAccountsClient(
  nodes: string[],
  getAccount: () => Account | undefined,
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
      fetch: fetchWithFailover(nodes),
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
function fetchWithFailover(nodes: string[]): typeof fetch {
  let preferredIndex = 0
  return async (path, init) => {
    let lastError: unknown
    for (const node of [...nodes.slice(preferredIndex), ...nodes.slice(0, preferredIndex)]) {
      try {
        const response = await fetchWithTimeout(`${node}${String(path)}`, init)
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
 * Fetches a complete response. The timeout covers the body too, because a node may hang in the
 * middle of a response.
 */
async function fetchWithTimeout(url: string, init?: RequestInit): Promise<Response> {
  const timeout = new AbortController()
  const timer = setTimeout(
    () => timeout.abort(new Error('the request timed out')),
    REQUEST_TIMEOUT_MS,
  )
  try {
    const response = await fetch(url, {
      ...init,
      signal: AbortSignal.any([timeout.signal, ...(init?.signal ? [init.signal] : [])]),
    })
    return new Response(await response.arrayBuffer(), response)
  } finally {
    clearTimeout(timer)
  }
}

function toServerError(error: unknown): unknown {
  if (!(error instanceof ConnectError)) return error
  const [detail] = error.findDetails(ErrorSchema)
  if (!detail) return new ServerError(Code.UNAVAILABLE, error.rawMessage, 0, true)
  return new ServerError(detail.code, detail.message, Number(detail.retryAfterMs), detail.retryable)
}
