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
