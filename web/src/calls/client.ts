/** This tab's `Calls`, and the user's setting for it. */

import { useSyncExternalStore } from 'react'
import type { Roost } from 'roost-sdk-js'
import { type Call, CallError, Calls } from 'roost-sdk-js/calls'
import { useRoost } from '../hooks'
import { strings } from '../i18n/calls'
import { UserError } from '../i18n/error_messages'
import { storageKey, withStorage } from '../web_storage'

const relayKey = (): string => storageKey('always-relay')

export const isAlwaysRelayed = (): boolean =>
  withStorage('localStorage', (storage) => storage.getItem(relayKey())) === 'on'

/** Throws if the setting cannot be stored, because the user would rely on it. */
export const setAlwaysRelayed = (isOn: boolean): void =>
  localStorage.setItem(relayKey(), isOn ? 'on' : 'off')

const instances = new WeakMap<Roost, Calls>()

export function useCalls(): [Calls, Call | undefined] {
  const roost = useRoost()
  const calls = instances.get(roost) ?? new Calls(roost, { alwaysRelay: isAlwaysRelayed })
  instances.set(roost, calls)
  const subscribe = (onChange: () => void) => calls.subscribe(onChange)
  return [calls, useSyncExternalStore(subscribe, () => calls.current)]
}

/** Rethrows an error, with a message that tells the user what to do. */
export function explain(error: unknown): never {
  throw error instanceof CallError ? new UserError(strings.problems[error.problem]) : error
}

/** Whether a call uses this tab's microphone. */
export const isInThisTab = (call: Call | undefined): boolean => call?.isMuted !== undefined
