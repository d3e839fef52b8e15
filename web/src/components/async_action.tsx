/** The state of an action that the user has started, and the display of its error. */

import { type ReactNode, useEffect, useRef, useState } from 'react'
import { showError } from '../attempt'
import { errorMessage } from '../i18n/error_messages'
import { Icon } from './icon'

/**
 * Like `attempt`, for a form that shows its busy and error state in place. If the form is gone by
 * the time the action fails, the error becomes an alert.
 */
export function useAsyncAction(describeError = errorMessage): {
  isBusy: boolean
  error: string
  run: (action: () => Promise<unknown>) => void
  clear: () => void
} {
  const [isBusy, setBusy] = useState(false)
  const [error, setError] = useState('')
  const isMounted = useRef(false)
  useEffect(() => {
    isMounted.current = true
    return () => {
      isMounted.current = false
    }
  }, [])
  const run = (action: () => Promise<unknown>): void => {
    setBusy(true)
    setError('')
    action()
      .catch((error: unknown) =>
        isMounted.current ? setError(describeError(error)) : showError(error),
      )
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
