/** The two ways out: this browser signs out, or the account is deleted. Both say first what is lost. */

import { type FormEvent, type ReactNode, useState } from 'react'
import type { Roost } from 'roost-client'
import { forgetNotifications } from '../notices'
import { Icon } from '../parts/icon'
import { Failure, Field, Question, Room, useWork } from '../parts/room'
import { roomAddress } from '../place'
import { useConnection, useRoost, useStored } from '../roost'
import { clearPendingDrafts } from '../talk/draft'
import { words } from '../words'

async function signOut(roost: Roost): Promise<void> {
  clearPendingDrafts(roost.account?.user)
  await roost.signOut()
  await forgetNotifications()
  history.replaceState(null, '', location.pathname)
  location.reload()
}

export function SignOut({ onClose }: { onClose: () => void }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [isClosed, setClosed] = useState(false)
  const isOffline = ['offline', 'connecting'].includes(useConnection().is)
  const waiting = useStored('waiting', (roost) => roost.waiting())
  if (work.error) return <Question key="error" title={words.notSignedOut} text={work.error} answers={[]} no={words.close} onClose={onClose} />
  if (waiting === undefined || isClosed) return null
  const answer = () => (setClosed(true), work.run(() => signOut(roost)))
  return (
    <Question
      title={waiting > 0 ? words.waitingQuestion(waiting) : words.signOutQuestion}
      text={[waiting > 0 && words.waitingHint, words.signOutHint, isOffline && words.signOutOffline].filter(Boolean).join(' ')}
      answers={[{ text: waiting > 0 ? words.deleteAndSignOut : words.signOutHere, isBad: true, onPress: answer }]}
      no={words.staySignedIn}
      onClose={onClose}
    />
  )
}

export function DeleteAccount(): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [lock, setLock] = useState('')
  const [isAsking, setAsking] = useState(false)
  const hasLock = useStored('lock', async (roost) => (await roost.accounts.listDevices({})).hasRegistrationLock)
  const ask = (event: FormEvent): void => {
    event.preventDefault()
    setAsking(true)
  }
  const erase = (): void =>
    work.run(async () => {
      await roost.accounts.deleteAccount({ user: roost.account?.user, lock })
      await signOut(roost)
    })
  return (
    <Room title={words.deleteAccount} back={roomAddress('settings')}>
      <form className="fields" onSubmit={ask}>
        <p className="warn">
          <Icon name="info" />
          <span>{words.deleteAccountHint}</span>
        </p>
        {hasLock && <Field label={words.lockCode} value={lock} onChange={setLock} input={{ required: true, autoComplete: 'off' }} />}
        <Failure text={work.error} />
        <button className="button bad wide" disabled={work.isBusy}>
          {words.continue}
        </button>
      </form>
      {isAsking && (
        <Question
          title={words.deleteAccountQuestion}
          answers={[{ text: words.deleteForEver, isBad: true, onPress: erase }]}
          no={words.keep}
          onClose={() => setAsking(false)}
        />
      )}
    </Room>
  )
}
