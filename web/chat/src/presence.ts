/**
 * Who is there. People who have written to each other see when the other one is online, until one of them ends that; the server keeps
 * the agreement, and enforces it.
 */

import { useEffect, useState, useSyncExternalStore } from 'react'
import { type Roost, Subscription } from 'roost-client'
import { isPerson } from './names'
import { useRoost } from './roost'
import { dayName, timeOf, words } from './words'

/** Tells others when this page is in use, and agrees with those whom this user writes with. */
export function usePresence(): void {
  const roost = useRoost()
  useEffect(() => {
    const tell = (): void => roost.present(document.visibilityState === 'visible')
    tell()
    document.addEventListener('visibilitychange', tell)
    let agreement = new Agreement(roost)
    const end = roost.subscribe((change) => {
      // The next session may be with a cluster that was restored, and has forgotten what was said.
      if (change.is === 'connection' && change.state.is !== 'online') agreement = new Agreement(roost)
      if (change.is === 'changed' || change.is === 'connection') void agreement.check()
    })
    return () => {
      document.removeEventListener('visibilitychange', tell)
      end()
    }
  }, [roost])
}

/** Asks and answers each person once in a session. */
class Agreement {
  readonly #said = new Set<string>()

  constructor(private readonly roost: Roost) {}

  async check(): Promise<void> {
    if (this.roost.connection.is !== 'online') return
    for (const { id, hasWritten, person } of await this.roost.chats()) {
      if (!isPerson(id) || !hasWritten || person?.isBlocked) continue
      // After a withdrawal this user asks again, because the person can only allow what was asked for.
      if (person?.sees) this.#said.delete(`${id} ${Subscription.SUBSCRIBE}`)
      if (!person?.sees && !person?.hasAsked) await this.#say(id, Subscription.SUBSCRIBE)
      if (person?.asks && person.isSeen === undefined) await this.#say(id, Subscription.SUBSCRIBED)
    }
  }

  async #say(user: string, step: Subscription): Promise<void> {
    const what = `${user} ${step}`
    if (this.#said.has(what)) return
    this.#said.add(what)
    // A call that fails is repeated in the next session.
    await this.roost.accounts.subscribe({ user, step }).catch(() => {})
  }
}

/** "online", or when the person was last seen. Nothing if this user may not see it, as `maySee` says. */
export function useSeen(user: string, maySee: boolean): string {
  const roost = useRoost()
  const isOnline = useSyncExternalStore(
    (tell) => roost.subscribe((change) => (change.is === 'presence' || change.is === 'connection') && tell()),
    () => roost.isOnline(user),
  )
  const [seenMs, setSeen] = useState(0)
  useEffect(() => {
    if (!maySee) return
    if (isOnline) return () => setSeen(Date.now())
    let isOver = false
    const ask = (): void => {
      if (roost.connection.is !== 'online') return
      roost.askPresence(user)
      roost.accounts.getProfile({ user }).then(
        ({ seenMs }) => isOver || setSeen((before) => Math.max(before, Number(seenMs))),
        () => {},
      )
    }
    ask()
    const end = roost.subscribe((change) => change.is === 'connection' && ask())
    return () => {
      isOver = true
      end()
    }
  }, [roost, user, maySee, isOnline])
  if (!maySee) return ''
  if (isOnline) return words.online
  if (seenMs === 0) return ''
  const day = dayName(seenMs)
  // Weekdays and months keep their capitals.
  const isWord = day === words.today || day === words.yesterday
  return words.seenAt(words.dayAt(isWord ? day.toLocaleLowerCase() : day, timeOf(seenMs)))
}
