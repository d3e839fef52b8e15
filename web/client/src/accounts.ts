/** The calls for accounts, over gRPC-Web. See `proto/roost/accounts/v1/accounts.proto`. */

import { type Client, ConnectError, createClient, type Interceptor } from '@connectrpc/connect'
import { createGrpcWebTransport } from '@connectrpc/connect-web'
import type { Account } from './core/store.js'
import { credential } from './files.js'
import { Accounts } from './gen/roost/accounts/v1/accounts_pb.js'
import { Code, ErrorSchema } from './gen/roost/v1/messaging_pb.js'

export type Calls = Client<typeof Accounts>

/** A refusal of the server. `code` is one of `Code`; it is `UNAVAILABLE` if no node has answered. */
export class Refusal extends Error {
  override name = 'Refusal'
  constructor(
    readonly code: Code,
    message: string,
    /** How long to wait before the next attempt. 0: no hint. */
    readonly retryAfterMs: number,
    /** The same call may succeed later. This also holds for a code that only a newer server knows. */
    readonly isRetryable = false,
  ) {
    super(message)
  }
}

/** How long one node may take for a call. */
const ANSWER_WITHIN_MS = 15_000

const RATE_LIMITS = [Code.TOO_MANY_REQUESTS, Code.OVERLOADED]
const DELAY_MIN_MS = 250
/** Maximum advised delay that a call waits for by itself. A longer one is thrown to the caller. */
const DELAY_MAX_MS = 15_000
/** Maximum sum of the advised delays of one call. */
const DELAYS_MAX_MS = 60_000

/** The calls of the device that `account` returns. Their errors are refusals. */
export function callsOf(nodes: string[], account: () => Account | undefined): Calls {
  const authorize: Interceptor = (next) => (request) => {
    const caller = account()
    if (caller) request.header.set('authorization', `Basic ${credential(caller)}`)
    return next(request)
  }
  const calls = createClient(Accounts, createGrpcWebTransport({ baseUrl: '/', interceptors: [authorize], fetch: anyNode(nodes) }))
  return new Proxy(calls, {
    get(target, name) {
      const call: unknown = Reflect.get(target, name)
      if (typeof call !== 'function') return call
      return (...options: unknown[]) =>
        withRetries(() => Promise.resolve(call.apply(target, options)).catch((error) => Promise.reject(refusalOf(error))))
    },
  })
}

/** Repeats a call after the short delays that rate limits advise. */
export async function withRetries<T>(call: () => Promise<T>): Promise<T> {
  for (let waitedMs = 0; ; ) {
    try {
      return await call()
    } catch (error) {
      if (!(error instanceof Refusal && RATE_LIMITS.includes(error.code) && error.retryAfterMs > 0)) throw error
      const delayMs = Math.max(error.retryAfterMs, DELAY_MIN_MS)
      waitedMs += delayMs
      if (delayMs > DELAY_MAX_MS || waitedMs > DELAYS_MAX_MS) throw error
      // Jitter keeps a crowd from returning all at once.
      await new Promise((resolve) => setTimeout(resolve, delayMs * (1 + Math.random() / 4)))
    }
  }
}

/** Asks one node after the other, and begins with the one that has answered last. Calls may be repeated: see docs/PROTOCOL.md. */
function anyNode(nodes: string[]): typeof fetch {
  let best = 0
  return async (path, init) => {
    let failure: unknown
    for (const node of [...nodes.slice(best), ...nodes.slice(0, best)]) {
      try {
        const answer = await inTime(`${node}${String(path)}`, init)
        best = nodes.indexOf(node)
        return answer
      } catch (error) {
        failure = error
      }
    }
    throw failure
  }
}

/** The time limit includes the body, because a node may freeze in the middle of its answer. */
async function inTime(address: string, init?: RequestInit): Promise<Response> {
  const late = new AbortController()
  const timer = setTimeout(() => late.abort(new Error('the node does not answer')), ANSWER_WITHIN_MS)
  try {
    const answer = await fetch(address, { ...init, signal: AbortSignal.any([late.signal, ...(init?.signal ? [init.signal] : [])]) })
    return new Response(await answer.arrayBuffer(), answer)
  } finally {
    clearTimeout(timer)
  }
}

function refusalOf(error: unknown): unknown {
  if (!(error instanceof ConnectError)) return error
  const [refused] = error.findDetails(ErrorSchema)
  if (!refused) return new Refusal(Code.UNAVAILABLE, error.rawMessage, 0, true)
  return new Refusal(refused.code, refused.message, Number(refused.retryAfterMs), refused.retryable)
}
