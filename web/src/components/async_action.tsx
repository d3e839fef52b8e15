/** The state of an action that the user has started, and the display of its error. */

import { type ReactNode, useState } from 'react'
import { errorMessage } from '../i18n/error_messages'
import { Icon } from './icon'

/** Runs an async action and tracks its busy and error state. */
export function useAsyncAction(describeError = errorMessage): {
  isBusy: boolean
  error: string
  run: (action: () => Promise<void>) => void
  clear: () => void
} {
  const [isBusy, setBusy] = useState(false)
  const [error, setError] = useState('')
  const run = (action: () => Promise<void>): void => {
    setBusy(true)
    setError('')
    action()
      .catch((error: unknown) => setError(describeError(error)))
      .finally(() => setBusy(false))
  }
  return { isBusy, error, run, clear: () => setError('') }
}

export function ErrorMessage({ text }: { text: string }): ReactNode {
  return (
    <p className="error standalone" role="alert">
      {text && (
        <span>
          <Icon name="alert" />
          {text}
        </span>
      )}
    </p>
  )
}
