import {
  Code,
  DeviceRemovedError,
  InvalidError,
  isGroup,
  NotSentYetError,
  ServerError,
  StorageError,
} from 'roost-sdk-js'
import { formatRelativeTime, strings } from '.'

/** An error whose message is meant for the user. */
export class UserError extends Error {}

/** Returns the user-facing message for an error. */
export function errorMessage(error: unknown): string {
  if (
    error instanceof ServerError &&
    error.code === Code.TOO_MANY_REQUESTS &&
    error.retryAfterMs > 0
  )
    return strings.retryIn(formatRelativeTime(error.retryAfterMs))
  if (error instanceof ServerError) return errorCodeMessage(error.code)
  if (error instanceof DeviceRemovedError) return strings.signedOut
  if (error instanceof NotSentYetError) return strings.notAcceptedYet
  if (error instanceof InvalidError) return strings.notPossible
  if (error instanceof StorageError)
    return error.isFull ? strings.storageFull : strings.storageFailed
  if (error instanceof UserError) return error.message
  return error instanceof DOMException ? strings.browserRefused : errorCodeMessage(Code.UNAVAILABLE)
}

export function errorCodeMessage(code: number, chat = ''): string {
  if (code === Code.NOT_FOUND && isGroup(chat)) return strings.notInGroup
  // Avoid the default text, which mentions a phone number. Application users do not have one.
  if (IS_EMBEDDED && code === Code.NOT_FOUND) return strings.noSuchChat
  return strings.errors[Code[code] ?? ''] ?? strings.unknownError
}

/** Returns the user-facing message for a rejected upload. */
export function uploadErrorMessage(code: number): string {
  return strings.uploadErrors[Code[code] ?? ''] ?? strings.unknownError
}
