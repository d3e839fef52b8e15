/**
 * The one way to start an action without awaiting it. The shared buttons, rows, menus and dialogs
 * run their handlers through it, and the linter rejects floating promises. The app also passes
 * any unhandled rejection to `showError`; the element cannot, because the page is not its own.
 */

import { NotSignedInError } from 'roost-sdk-js'
import { errorMessage } from './i18n/error_messages'

let errors: string[] = []
const listeners = new Set<() => void>()

/** Runs `action`. If it throws or rejects, `Alerts` shows the error. */
export function attempt(action: (() => unknown) | undefined): void {
  new Promise((resolve) => resolve(action?.())).catch(showError)
}

export function showError(error: unknown): void {
  // The start screen has already replaced the chats.
  if (error instanceof NotSignedInError) return
  console.error(error)
  setErrors([...new Set([...errors, errorMessage(error)])])
}

export function dismissError(text: string): void {
  setErrors(errors.filter((other) => other !== text))
}

export const getErrors = (): string[] => errors

export function subscribeToErrors(listener: () => void): () => void {
  listeners.add(listener)
  return () => listeners.delete(listener)
}

function setErrors(texts: string[]): void {
  errors = texts
  for (const listener of listeners) listener()
}
