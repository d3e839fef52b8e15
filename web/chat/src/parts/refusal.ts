import { Code, isStoreFull, Refusal, SignedOut } from 'roost-client'
import { relativeTime, words } from '../words'

/** Returns the user-facing message for an error of the server or the store. */
export function reasonOf(error: unknown): string {
  if (error instanceof Refusal && error.code === Code.TOO_MANY_REQUESTS && error.retryAfterMs > 0) return words.retryIn(relativeTime(error.retryAfterMs))
  if (error instanceof Refusal) return wordsOf(error.code)
  if (error instanceof SignedOut) return words.signedOut
  if (isStoreFull(error)) return words.storageFull
  return error instanceof DOMException ? words.storageFailed : wordsOf(Code.UNAVAILABLE)
}

export function wordsOf(code: number): string {
  // The users of an app have no phone numbers.
  if (IS_ELEMENT && code === Code.NOT_FOUND) return words.noSuchChat
  return words.refusals[Code[code] ?? ''] ?? words.refusedOtherwise
}

/** Why the server does not take a file. */
export function wordsOfUpload(code: number): string {
  return words.uploadRefusals[Code[code] ?? ''] ?? words.refusedOtherwise
}
