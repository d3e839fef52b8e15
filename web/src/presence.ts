/**
 * Presence. Users who have messaged each other see each other's presence until one of them opts
 * out. The server stores and enforces these subscriptions.
 */

import { useEffect, useState, useSyncExternalStore } from 'react'
import type { Profile, Roost } from 'roost-sdk-js'
import { isDirectChat } from './display_names'
import { useConnection, useRoost } from './hooks'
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
    return () => document.removeEventListener('visibilitychange', publish)
  }, [roost])
  // Start over in each session: the cluster may have been restored from a backup and lost requests.
  const isOnline = useConnection().type === 'online'
  useEffect(() => (isOnline ? manageSubscriptions(roost) : undefined), [roost, isOnline])
}

/**
 * Checks all contacts once, and then each chat that changes. Sends each request and approval at most
 * once, so a failed call is retried in the next session. Returns a function that stops it.
 */
function manageSubscriptions(roost: Roost): () => void {
  const requested = new Set<string>()
  const approved = new Set<string>()
  const check = async (id: string): Promise<void> => {
    const { hasSentMessage, profile } = await roost.getChat(id)
    if (!hasSentMessage || !profile.isContact || profile.isBlocked) return
    // Ask again if the subscription is revoked. The other user cannot grant it again without a
    // pending request.
    if (profile.isSubscribed) requested.delete(id)
    if (needsRequest(profile) && !requested.has(id)) {
      requested.add(id)
      await roost.subscribeToPresence(id)
    }
    if (needsApproval(profile) && !approved.has(id)) {
      approved.add(id)
      await roost.setPresenceShared(id, true)
    }
  }
  const checkEach = async (ids: string[]): Promise<void> => {
    for (const id of ids.filter(isDirectChat)) await check(id).catch(console.warn)
  }
  roost
    .getContacts()
    .then((contacts) => contacts.filter((it) => needsRequest(it) || needsApproval(it)))
    .then((contacts) => checkEach(contacts.map(({ id }) => id)))
    .catch(console.warn)
  return roost.subscribe((event) => {
    if (event.type === 'changed') checkEach(event.chats).catch(console.warn)
  })
}

const needsRequest = ({ isSubscribed, isPendingOut }: Profile): boolean =>
  !isSubscribed && !isPendingOut

const needsApproval = ({ isPendingIn, isSubscriber }: Profile): boolean =>
  isPendingIn && isSubscriber === undefined

/** Returns "online" or the last-seen time, or an empty string if the user does not share them. */
export function usePresenceLabel(profile: Profile): string {
  const roost = useRoost()
  const user = profile.id
  const isSubscribed = profile.isSubscribed && !profile.isBlocked
  const isConnected = useConnection().type === 'online'
  const isOnline = useSyncExternalStore(
    (onChange) =>
      roost.subscribe(
        (event) => (event.type === 'presence' || event.type === 'connection') && onChange(),
      ),
    () => roost.isOnline(user),
  )
  const [wentOfflineMs, setWentOfflineMs] = useState(0)
  useEffect(() => {
    if (!isSubscribed || !isConnected) return
    if (isOnline) return () => setWentOfflineMs(Date.now())
    roost.requestPresence(user)
    roost.refreshProfile(user)
    return undefined
  }, [roost, user, isSubscribed, isConnected, isOnline])
  const lastSeenMs = Math.max(wentOfflineMs, profile.lastSeenMs)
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
