/**
 * Presence. Users who have messaged each other see each other's presence until one of them opts
 * out. The server stores and enforces these subscriptions.
 */

import { useEffect, useState, useSyncExternalStore } from 'react'
import { type Roost, Subscription } from 'roost-sdk-js'
import { isDirectChat } from './display_names'
import { useRoost } from './hooks'
import { formatDay, formatTime, strings } from './i18n'

/**
 * Publishes this tab's presence and manages subscriptions with the users that this user has
 * messaged.
 */
export function usePresence(): void {
  const roost = useRoost()
  useEffect(() => {
    const publish = (): void => roost.setPresence(document.visibilityState === 'visible')
    publish()
    document.addEventListener('visibilitychange', publish)
    let subscriptions = new PresenceSubscriptions(roost)
    const unsubscribe = roost.subscribe((event) => {
      // Resend requests after reconnecting: the cluster may have been restored from a backup and
      // lost them.
      if (event.type === 'connection' && event.state.type !== 'online')
        subscriptions = new PresenceSubscriptions(roost)
      if (event.type === 'changed' || event.type === 'connection') void subscriptions.sync()
    })
    return () => {
      document.removeEventListener('visibilitychange', publish)
      unsubscribe()
    }
  }, [roost])
}

/** Sends each subscription request and approval at most once per session. */
class PresenceSubscriptions {
  readonly #sentRequests = new Set<string>()

  constructor(private readonly roost: Roost) {}

  async sync(): Promise<void> {
    if (this.roost.connection.type !== 'online') return
    for (const { id, hasSentMessage, profile } of await this.roost.getChats()) {
      if (!isDirectChat(id) || !hasSentMessage || !profile?.isContact || profile.isBlocked) continue
      // Clear the sent flag so that we ask again if the subscription is revoked. The other user
      // cannot grant it again without a pending request.
      if (profile?.isSubscribed) this.#sentRequests.delete(`${id} ${Subscription.SUBSCRIBE}`)
      if (!profile?.isSubscribed && !profile?.isPendingOut)
        await this.#sendOnce(id, Subscription.SUBSCRIBE)
      if (profile?.isPendingIn && profile.isSubscriber === undefined)
        await this.#sendOnce(id, Subscription.SUBSCRIBED)
    }
  }

  async #sendOnce(user: string, action: Subscription): Promise<void> {
    const key = `${user} ${action}`
    if (this.#sentRequests.has(key)) return
    this.#sentRequests.add(key)
    // A failed call is retried in the next session.
    await this.roost.accounts.subscribe({ user, action }).catch(() => {})
  }
}

/** Returns "online" or the last-seen time, or an empty string if `isSubscribed` is false. */
export function usePresenceLabel(user: string, isSubscribed: boolean): string {
  const roost = useRoost()
  const isOnline = useSyncExternalStore(
    (onChange) =>
      roost.subscribe(
        (event) => (event.type === 'presence' || event.type === 'connection') && onChange(),
      ),
    () => roost.isOnline(user),
  )
  const [lastSeenMs, setLastSeenMs] = useState(0)
  useEffect(() => {
    if (!isSubscribed) return
    if (isOnline) return () => setLastSeenMs(Date.now())
    let isCancelled = false
    const refresh = (): void => {
      if (roost.connection.type !== 'online') return
      roost.requestPresence(user)
      roost.accounts.getProfile({ user }).then(
        ({ lastSeenMs }) =>
          isCancelled || setLastSeenMs((previous) => Math.max(previous, Number(lastSeenMs))),
        () => {},
      )
    }
    refresh()
    const unsubscribe = roost.subscribe((event) => event.type === 'connection' && refresh())
    return () => {
      isCancelled = true
      unsubscribe()
    }
  }, [roost, user, isSubscribed, isOnline])
  if (!isSubscribed) return ''
  if (isOnline) return strings.online
  if (lastSeenMs === 0) return ''
  const day = formatDay(lastSeenMs)
  // Lowercase only "Today" and "Yesterday"; weekdays and months stay capitalized.
  const isRelativeDay = day === strings.today || day === strings.yesterday
  return strings.lastSeenAt(
    strings.dayAt(isRelativeDay ? day.toLocaleLowerCase() : day, formatTime(lastSeenMs)),
  )
}
