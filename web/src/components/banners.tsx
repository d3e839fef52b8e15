/** Status banners: offline, storage errors, signed out, update available, and playback. */

import { type ReactNode, use, useEffect, useState } from 'react'
import { useUpdate } from '../app_update'
import { attempt } from '../attempt'
import { useAccount, useConnection, usePendingCount, useRoost } from '../hooks'
import { strings } from '../i18n'
import { PlaybackContext } from '../media/playback'
import { enableNotifications } from '../notifications'
import { navigate, SIGN_IN_PATH, useRoute } from '../routes'
import { storageKey, withStorage } from '../web_storage'
import { Icon, IconButton } from './icon'

/** Delay before the offline banner appears. Failover to another node finishes within this time. */
const OFFLINE_BANNER_DELAY_MS = 2_000

export function Banners(): ReactNode {
  return (
    <>
      <StatusBanner />
      <PlaybackBanner />
    </>
  )
}

/** Lets the user pause audio from a chat that is not open. */
function PlaybackBanner(): ReactNode {
  const { chat, audio, isPlaying } = use(PlaybackContext).playback ?? {}
  const route = useRoute()
  if (!isPlaying || ('chat' in route && route.chat === chat)) return null
  return (
    <Banner
      icon="play"
      title={strings.playing}
      action={strings.pause}
      onPress={() => audio?.pause()}
    />
  )
}

function StatusBanner(): ReactNode {
  const connection = useConnection()
  const update = useUpdate()
  switch (connection.type) {
    case 'offline':
    case 'connecting':
      return <OfflineBanner />
    case 'storeFailed':
      return connection.isFull ? (
        <Banner icon="alert" title={strings.storageFull} text={strings.storageFullHint} />
      ) : (
        <Banner icon="alert" title={strings.storageFailed} text={strings.storageFailedHint} />
      )
    case 'signedOut':
      return null
    case 'ended':
      return <SignedOutBanner />
    case 'online':
      return (
        update && (
          <Banner
            icon="refresh"
            title={strings.newVersion}
            action={strings.reload}
            onPress={update}
          />
        )
      )
  }
}

/** Time until a declined offer to turn on notifications is repeated. */
const OFFER_INTERVAL_MS = 30 * 86_400_000

/**
 * Offers to turn on notifications. A browser asks only once, so its prompt is shown only after the
 * user has agreed here.
 */
export function NotificationOffer(): ReactNode {
  const roost = useRoost()
  const key = storageKey('notifications-offered')
  const [offeredAtMs, setOfferedAtMs] = useState(() =>
    Number(withStorage('localStorage', (storage) => storage.getItem(key)) ?? 0),
  )
  const canAsk = globalThis.Notification?.permission === 'default' && 'serviceWorker' in navigator
  if (!canAsk || Date.now() - offeredAtMs < OFFER_INTERVAL_MS) return null
  const dismiss = (): void => {
    withStorage('localStorage', (storage) => storage.setItem(key, `${Date.now()}`))
    setOfferedAtMs(Date.now())
  }
  // If subscribing to push fails, it is retried on the next page load.
  const accept = (): void => attempt(() => enableNotifications(roost).finally(dismiss))
  return (
    <div className="offer">
      <Icon name="bell" />
      <span>{strings.notificationOffer}</span>
      <button type="button" className="link-button" onClick={accept}>
        {strings.acceptOffer}
      </button>
      <IconButton icon="close" label={strings.notNow} onPress={dismiss} />
    </div>
  )
}

function OfflineBanner(): ReactNode {
  const [isVisible, setVisible] = useState(false)
  useEffect(() => {
    const timer = setTimeout(() => setVisible(true), OFFLINE_BANNER_DELAY_MS)
    return () => clearTimeout(timer)
  }, [])
  const pendingCount = usePendingCount() ?? 0
  return (
    isVisible && (
      <Banner icon="offline" title={strings.offline} text={strings.offlineHint(pendingCount)} />
    )
  )
}

function SignedOutBanner(): ReactNode {
  if (!useAccount()?.isRemoved)
    return <Banner icon="alert" title={strings.sessionEnded} text={strings.sessionEndedHint} />
  return (
    <Banner
      icon="alert"
      title={strings.signedOut}
      text={strings.signedOutHint}
      action={strings.signInAgain}
      onPress={() => navigate(SIGN_IN_PATH)}
    />
  )
}

function Banner(props: {
  icon: string
  title: string
  text?: string
  action?: string
  onPress?: () => unknown
}): ReactNode {
  const { icon, title, text, action, onPress } = props
  return (
    <div className="banner" role="status">
      <Icon name={icon} />
      <span>
        <b>{title}</b>
        {text}{' '}
        {action && (
          <button type="button" className="link-button" onClick={() => attempt(onPress)}>
            {action}
          </button>
        )}
      </span>
    </div>
  )
}
