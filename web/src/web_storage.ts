/** The app's data in Web Storage. All of it belongs to the signed-in user. */

import { storageName } from './base_url'

/** Calls `fn` and ignores errors, because Web Storage throws when it is full or disabled. */
export function withStorage<Result>(
  name: 'localStorage' | 'sessionStorage',
  fn: (storage: Storage) => Result,
): Result | undefined {
  try {
    return fn(window[name])
  } catch {
    return undefined
  }
}

/**
 * Returns the key to store something under, so that `clearStorage` finds it. The element has a
 * store for each `user`, and the app has only one.
 */
export const storageKey = (name: string, user?: string): string =>
  `${IS_EMBEDDED ? `roost ${user}` : storageName('roost')}:${name}`

export function clearStorage(user?: string): void {
  for (const name of ['localStorage', 'sessionStorage'] as const)
    withStorage(name, (storage) => {
      for (const key of Object.keys(storage))
        if (key.startsWith(storageKey('', user))) storage.removeItem(key)
    })
}
