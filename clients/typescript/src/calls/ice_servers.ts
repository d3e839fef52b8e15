/** Fetches the STUN and TURN servers for a call. */

import { createAccountsClient } from '../accounts.js'
import type { ClientContext } from '../client/context.js'
import { ServerError } from '../core/errors.js'
import type { CallServers } from '../gen/roost/accounts/v1/accounts_pb.js'
import { CallError } from './types.js'

/** Time after which the next node is asked as well. A call cannot wait for a request's timeout. */
const NEXT_NODE_DELAY_MS = 1_500

/**
 * Returns the servers. Keeps trying until `stopSignal` is aborted.
 *
 * @throws `ServerError` if it is not retryable.
 */
export function fetchServers(
  { options: { nodes }, credentials }: ClientContext,
  stopSignal: AbortSignal,
): Promise<CallServers> {
  const done = new AbortController()
  const signal = AbortSignal.any([done.signal, stopSignal])
  return new Promise<CallServers>((resolve, reject) => {
    let attempt = 0
    const ask = (): void => {
      const node = nodes[attempt++ % nodes.length] ?? ''
      createAccountsClient([node], () => credentials, signal)
        .getCallServers({})
        .then(
          resolve,
          (error) => (error instanceof ServerError && error.isRetryable) || reject(error),
        )
    }
    const timer = setInterval(ask, NEXT_NODE_DELAY_MS)
    signal.addEventListener('abort', () => {
      clearInterval(timer)
      reject(signal.reason)
    })
    ask()
  }).finally(() => done.abort())
}

/** @throws `CallError` with `noRelay`. */
export function toConfiguration(
  { urls, username, credential }: CallServers,
  alwaysRelay = false,
): RTCConfiguration {
  if (alwaysRelay && !urls.some((url) => url.startsWith('turn'))) throw new CallError('noRelay')
  return {
    iceServers: urls.length > 0 ? [{ urls, username, credential }] : [],
    bundlePolicy: 'max-bundle',
    iceTransportPolicy: alwaysRelay ? 'relay' : 'all',
  }
}
