/** Signing out and deleting the account. Both first warn about what will be lost. */

import { type FormEvent, type ReactNode, useState } from 'react'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { ConfirmDialog } from '../components/confirm_dialog'
import { Field } from '../components/form'
import { Icon } from '../components/icon'
import { Panel } from '../components/panel'
import { useConnection, usePendingCount, useQuery, useRoost } from '../hooks'
import { strings } from '../i18n'
import { panelPath } from '../routes'

export function SignOutDialog({ onClose }: { onClose: () => void }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [isClosed, setClosed] = useState(false)
  const isOffline = ['offline', 'connecting'].includes(useConnection().type)
  const pendingCount = usePendingCount()
  if (action.error)
    return (
      <ConfirmDialog
        key="error"
        title={strings.notSignedOut}
        text={action.error}
        actions={[]}
        cancelLabel={strings.close}
        onClose={onClose}
      />
    )
  if (pendingCount === undefined || isClosed) return null
  const confirm = () => {
    setClosed(true)
    action.run(() => roost.signOut())
  }
  return (
    <ConfirmDialog
      title={pendingCount > 0 ? strings.unsentTitle(pendingCount) : strings.signOutQuestion}
      text={[
        pendingCount > 0 && strings.unsentHint,
        strings.signOutHint,
        isOffline && strings.signOutOffline,
      ]
        .filter(Boolean)
        .join(' ')}
      actions={[
        {
          text: pendingCount > 0 ? strings.deleteAndSignOut : strings.deleteChatsAndSignOut,
          isDestructive: true,
          onPress: confirm,
        },
      ]}
      cancelLabel={strings.staySignedIn}
      onClose={onClose}
    />
  )
}

export function DeleteAccount(): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [lock, setLock] = useState('')
  const [isConfirming, setConfirming] = useState(false)
  const hasLock = useQuery('lock', async (roost) => (await roost.listDevices()).hasRegistrationLock)
  const handleSubmit = (event: FormEvent): void => {
    event.preventDefault()
    setConfirming(true)
  }
  const deleteAccount = (): void => action.run(() => roost.deleteAccount(lock))
  return (
    <Panel title={strings.deleteAccount} backTo={panelPath('settings')}>
      <form className="fields" onSubmit={handleSubmit}>
        <p className="warning">
          <Icon name="info" />
          <span>{strings.deleteAccountHint}</span>
        </p>
        {hasLock && (
          <Field
            label={strings.lockCode}
            value={lock}
            onChange={setLock}
            input={{ required: true, autoComplete: 'off' }}
          />
        )}
        <ErrorMessage text={action.error} />
        <button type="submit" className="button danger wide" disabled={action.isBusy}>
          {strings.continue}
        </button>
      </form>
      {isConfirming && (
        <ConfirmDialog
          title={strings.deleteAccountQuestion}
          actions={[
            { text: strings.deletePermanently, isDestructive: true, onPress: deleteAccount },
          ]}
          cancelLabel={strings.keep}
          onClose={() => setConfirming(false)}
        />
      )}
    </Panel>
  )
}
