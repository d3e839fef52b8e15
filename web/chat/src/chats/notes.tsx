/** What people should know about this browser: it is offline, full or signed out, or a new version waits. */

import { type ReactNode, useEffect, useState } from 'react'
import { Icon } from '../parts/icon'
import { go, SIGN_IN_ADDRESS } from '../place'
import { useConnection, useRoost, useStored } from '../roost'
import { useUpdate } from '../update'
import { words } from '../words'

/** How long a page may be without a connection before it says so. It changes nodes within this time. */
const OFFLINE_AFTER_MS = 2_000

export function Notes(): ReactNode {
  const connection = useConnection()
  const update = useUpdate()
  switch (connection.is) {
    case 'offline':
    case 'connecting':
      return <Offline />
    case 'full':
      return <Note icon="alert" title={words.storageFull} text={words.storageFullHint} />
    case 'storeFailed':
      return <Note icon="alert" title={words.storageFailed} text={words.storageFailedHint} />
    case 'ended':
      return <SignedOut />
    case 'online':
      return update && <Note icon="again" title={words.newVersion} action={words.reload} onPress={update} />
  }
}

function Offline(): ReactNode {
  const [isLong, setLong] = useState(false)
  useEffect(() => {
    const timer = setTimeout(() => setLong(true), OFFLINE_AFTER_MS)
    return () => clearTimeout(timer)
  }, [])
  const waiting = useStored('waiting', (roost) => roost.waiting()) ?? 0
  return isLong && <Note icon="offline" title={words.offline} text={words.offlineHint(waiting)} />
}

function SignedOut(): ReactNode {
  if (!useRoost().isRemoved) return <Note icon="alert" title={words.sessionEnded} text={words.sessionEndedHint} />
  return <Note icon="alert" title={words.signedOut} text={words.signedOutHint} action={words.startAgain} onPress={() => go(SIGN_IN_ADDRESS)} />
}

function Note(props: { icon: string; title: string; text?: string; action?: string; onPress?: () => void }): ReactNode {
  const { icon, title, text, action, onPress } = props
  return (
    <div className="note" role="status">
      <Icon name={icon} />
      <span>
        <b>{title}</b>
        {text}{' '}
        {action && (
          <button type="button" className="as-link" onClick={onPress}>
            {action}
          </button>
        )}
      </span>
    </div>
  )
}
