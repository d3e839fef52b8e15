/** Shows the user's actions that have failed, until the user dismisses them. */

import { type ReactNode, useSyncExternalStore } from 'react'
import type { Failure } from 'roost-sdk-js'
import { dismissError, getErrors, subscribeToErrors } from '../attempt'
import { useDisplayName, useQuery, useRoost } from '../hooks'
import { strings } from '../i18n'
import { errorCodeMessage } from '../i18n/error_messages'
import { navigateToMessage } from '../routes'
import { Icon, IconButton } from './icon'

/** Further failures appear as these are dismissed, so that they never cover the screen. */
const FAILURES_SHOWN_MAX = 2

export function Alerts(): ReactNode {
  const errors = useSyncExternalStore(subscribeToErrors, getErrors)
  const failures = useQuery(
    'failures',
    (roost) => roost.getFailures(),
    ({ type }) => type === 'failed' || type === 'changed',
  )
  return (
    <div className="alerts">
      {failures?.slice(-FAILURES_SHOWN_MAX).map((failure) => (
        <FailureAlert key={failure.id} failure={failure} />
      ))}
      {errors.map((text) => (
        <Alert key={text} title={strings.actionFailed} onDismiss={() => dismissError(text)}>
          <span>{text}</span>
        </Alert>
      ))}
    </div>
  )
}

/** An action that the server rejected after it had been queued. */
function FailureAlert({ failure }: { failure: Failure }): ReactNode {
  const { id, chat, action, localId, code, reason } = failure
  const roost = useRoost()
  const title = `\u2068${useDisplayName(chat)}\u2069: ${strings.failures[action]}`
  return (
    <Alert title={title} onDismiss={() => roost.dismissFailure(id)}>
      <span>{reason ?? errorCodeMessage(code, chat)}</span>
      {localId !== undefined && (
        <button
          type="button"
          className="link-button"
          onClick={() => navigateToMessage(chat, localId)}
        >
          {strings.showMessage}
        </button>
      )}
    </Alert>
  )
}

function Alert(props: { title: string; children: ReactNode; onDismiss: () => unknown }): ReactNode {
  return (
    <div className="alert" role="alert">
      <Icon name="alert" />
      <p>
        <b>{props.title}</b>
        {props.children}
      </p>
      <IconButton icon="close" label={strings.dismiss} onPress={props.onDismiss} />
    </div>
  )
}
