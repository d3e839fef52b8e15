/** The app: the first minutes of a new device, or its chats. */

import { lazy, type ReactNode, Suspense, useEffect, useState, useSyncExternalStore } from 'react'
import { Chats } from './chats/chats'
import { Brand } from './parts/icon'
import { type Place, usePlace } from './place'
import { usePresence } from './presence'
import { useChats, useConnection, useRoost, useTyping } from './roost'
import { About } from './rooms/about'
import { Forward } from './rooms/forward'
import { Join, Readers } from './rooms/group'
import { DeleteAccount } from './rooms/leave'
import { NewChat, NewGroup } from './rooms/new_chat'
import { Blocked, Devices, LinkDevice, Lock, Settings } from './rooms/settings'
import { Start } from './start/start'
import { Talk } from './talk/talk'
import { dayOf, words } from './words'

const Viewer = lazy(() => import('./talk/viewer'))

const ROOMS = {
  new: NewChat,
  group: NewGroup,
  settings: Settings,
  devices: Devices,
  link: LinkDevice,
  lock: Lock,
  blocked: Blocked,
  delete: DeleteAccount,
}

export function App(): ReactNode {
  const roost = useRoost()
  const account = useSyncExternalStore(
    (tell) => roost.subscribe((change) => change.is === 'account' && tell()),
    () => roost.account,
  )
  useConnection()
  const isSigningIn = usePlace().is === 'signIn' && roost.isRemoved
  return account && !isSigningIn ? <Panes /> : <Start />
}

export function Panes(): ReactNode {
  const place = usePlace()
  usePresence()
  const typing = useTyping()
  const chat = 'chat' in place ? place.chat : undefined
  useNewDay()
  const third = thirdOf(place)
  return (
    <div className={third ? 'app three' : 'app'} data-shows={third ? 'third' : place.is === 'chat' || place.is === 'picture' ? 'talk' : 'side'}>
      {!IS_ELEMENT && <Title />}
      <nav className="side" aria-label={words.chats}>
        {roomOf(place) ?? <Chats current={chat} isArchive={place.is === 'chats' && place.isArchive} typing={typing} />}
      </nav>
      <main className="pane">
        {chat ? (
          <Talk key={chat} chat={chat} at={place.is === 'chat' ? place.at : undefined} typing={typing.get(chat)} />
        ) : (
          <div className="talk">
            <div className="blank">
              <span className="brand">
                <Brand />
              </span>
              <p>{words.notEncrypted}</p>
            </div>
          </div>
        )}
      </main>
      {third && <aside className="third">{third}</aside>}
      <Suspense>{place.is === 'picture' && <Viewer chat={place.chat} order={place.order} />}</Suspense>
    </div>
  )
}

/** What takes the place of the chats. */
function roomOf(place: Place): ReactNode {
  if (place.is === 'forward') return <Forward chat={place.chat} order={place.order} />
  if (place.is === 'join') return <Join group={place.group} code={place.code} name={place.name} />
  const Room = place.is === 'room' ? ROOMS[place.room] : undefined
  return Room && <Room />
}

/** What stands beside a chat. */
function thirdOf(place: Place): ReactNode {
  if (place.is === 'about') return <About key={place.chat} chat={place.chat} />
  return place.is === 'readers' && <Readers chat={place.chat} order={place.order} />
}

/** The tab says how many chats have news. */
function Title(): ReactNode {
  const count = useChats()?.filter(({ unread, isMuted }) => unread > 0 && !isMuted).length
  useEffect(() => {
    document.title = count ? `(${count}) Roost` : 'Roost'
  }, [count])
  return null
}

/** Draws the app again when "Today" has become "Yesterday", or the time zone has changed. */
function useNewDay(): void {
  const [, setDay] = useState(dayOf(Date.now()))
  useEffect(() => {
    const timer = setInterval(() => setDay(dayOf(Date.now())), 30_000)
    return () => clearInterval(timer)
  }, [])
}
