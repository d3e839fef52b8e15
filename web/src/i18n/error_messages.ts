import { Code, DeviceRemovedError, isStoreFull, ServerError } from 'roost-sdk-js'
import { formatRelativeTime, strings } from '.'

/** Returns the user-facing message for a server or store error. */
export function errorMessage(error: unknown): string {
  if (
    error instanceof ServerError &&
    error.code === Code.TOO_MANY_REQUESTS &&
    error.retryAfterMs > 0
  )
    return strings.retryIn(formatRelativeTime(error.retryAfterMs))
  if (error instanceof ServerError) return errorCodeMessage(error.code)
  if (error instanceof DeviceRemovedError) return strings.signedOut
  if (isStoreFull(error)) return strings.storageFull
  return error instanceof DOMException ? strings.storageFailed : errorCodeMessage(Code.UNAVAILABLE)
}

export function errorCodeMessage(code: number): string {
  // Avoid the default text, which mentions a phone number. Application users do not have one.
  if (IS_EMBEDDED && code === Code.NOT_FOUND) return strings.noSuchChat
  return strings.errors[Code[code] ?? ''] ?? strings.unknownError
}

/** Returns the user-facing message for a rejected upload. */
export function uploadErrorMessage(code: number): string {
  return strings.uploadErrors[Code[code] ?? ''] ?? strings.unknownError
}
