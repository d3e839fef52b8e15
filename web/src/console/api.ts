/** The admin token, and the calls to the server of this page. */

import { Code, ConnectError, createClient } from '@connectrpc/connect'
import { createGrpcWebTransport } from '@connectrpc/connect-web'
import { Admin } from './gen/roost/admin/v1/admin_pb'

const TOKEN_KEY = 'admin-token'
/** A node responds within 4 s even if its peers do not. */
const TIMEOUT_MS = 10_000

/** Returns this tab's token, after moving a new one out of the address bar. */
export function loadToken(): string {
  const [, token] = /^#token=(.*)/.exec(location.hash) ?? []
  if (token !== undefined) {
    storeToken(token)
    history.replaceState(null, '', location.pathname)
  }
  return sessionStorage.getItem(TOKEN_KEY) ?? ''
}

export const storeToken = (token: string): void => sessionStorage.setItem(TOKEN_KEY, token)

function fetchWithToken(url: RequestInfo | URL, options?: RequestInit): Promise<Response> {
  const headers = new Headers(options?.headers)
  headers.set('authorization', `Bearer ${encodeURIComponent(loadToken())}`)
  return fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options, headers })
}

export const admin = createClient(
  Admin,
  createGrpcWebTransport({ baseUrl: '/', fetch: fetchWithToken, defaultTimeoutMs: TIMEOUT_MS }),
)

export interface DevState {
  nodes: { number: number; name: string; isRunning: boolean }[]
  traffic: { isSending: boolean; accepted: number; received: number; lost: number; error: string }
}

/** Reads or changes the state of `roost dev`. Returns `undefined` on a real node. */
export async function callDev(change?: string): Promise<DevState | undefined> {
  const response = await fetchWithToken(change ? `/dev/${change}` : '/dev', {
    method: change ? 'POST' : 'GET',
  })
  if (response.status === 404) return undefined
  if (!response.ok) throw new Error(await response.text())
  return response.json()
}

/** Whether a call failed without a response from the server. */
export function isUnreachable(error: unknown): boolean {
  const { code, cause } = ConnectError.from(error)
  return code === Code.DeadlineExceeded || code === Code.Canceled || cause instanceof TypeError
}

export function describeError(error: unknown): string {
  if (isUnreachable(error)) return 'The node did not respond, so the outcome is unknown.'
  return sentence(ConnectError.from(error).rawMessage)
}

/** Ends a message from the server with a period. Its first word may be a name, so it stays. */
export const sentence = (text: string): string => text.replace(/\.?$/, '.')
