/** Root component: onboarding for a new device, or the main layout. */

import { lazy, type ReactElement, type ReactNode, Suspense, use, useEffect, useState } from 'react'
import { ChatList } from './chat_list/chat_list'
import { Alerts } from './components/alerts'
import { Brand } from './components/icon'
import { onDemand } from './components/on_demand'
import { PrivacyNotice } from './components/privacy_notice'
import { Conversation } from './conversation/conversation'
import { MentionChatContext } from './conversation/formatted_text'
import { OnScreenContext, useAccount, useConnection, useQuery, useTyping } from './hooks'
import { startOfDay, strings } from './i18n'
import { CallArea } from './lazy_calls'
import { PlaybackProvider } from './media/playback'
import { NameStep, Onboarding } from './onboarding/onboarding'
import { ChatInfo } from './panels/chat_info'
import { ForwardPanel } from './panels/forward'
import { GroupReceipts, JoinGroup } from './panels/group'
import { NewChat, NewContact, NewGroup } from './panels/new_chat'
import { ReportPanel } from './panels/report'
import { BlockedUsers, Devices, LinkDevice, RegistrationLock, Settings } from './panels/settings'
import { DeleteAccount } from './panels/sign_out'
import { usePresence } from './presence'
import { type Route, useRoute } from './routes'

const Viewer = lazy(() => import('./conversation/image_viewer'))
const TransferCard = onDemand(async () => (await import('./history')).TransferCard)
const Verify = onDemand(async () => (await import('./panels/verify')).VerifyPanel)

const PANELS = {
  history: onDemand(async () => (await import('./history')).HistoryPanel),
  new: NewChat,
  contact: NewContact,
  group: NewGroup,
  settings: Settings,
  devices: Devices,
  link: LinkDevice,
  lock: RegistrationLock,
  blocked: BlockedUsers,
  delete: DeleteAccount,
}

export function App(): ReactNode {
  const account = useAccount()
  const isSigningIn = useRoute().type === 'signIn' && account?.isRemoved
  const [needsName, setNeedsName] = useState(false)
  if (!account || isSigningIn) return <Onboarding onMethod={setNeedsName} />
  return needsName ? <NameStep onDone={() => setNeedsName(false)} /> : <MainLayout />
}

export function MainLayout(): ReactNode {
  const route = useRoute()
  const [isCovered, setCovered] = useState(false)
  const isOnScreen = use(OnScreenContext) && !isCovered
  return (
    <PlaybackProvider>
      <CallArea onCover={setCovered} />
      <MentionChatContext value={'chat' in route ? route.chat : ''}>
        <OnScreenContext value={isOnScreen}>
          <Panes />
        </OnScreenContext>
      </MentionChatContext>
      <Alerts />
    </PlaybackProvider>
  )
}

function Panes(): ReactNode {
  const route = useRoute()
  usePresence()
  const typing = useTyping()
  const chat = 'chat' in route ? route.chat : undefined
  const today = useToday()
  const details = detailsPanel(route)
  return (
    <div
      className={details ? 'app three-pane' : 'app'}
      data-shows={
        details
          ? 'details'
          : route.type === 'chat' || route.type === 'image'
            ? 'conversation'
            : 'sidebar'
      }
    >
      {!IS_EMBEDDED && <DocumentTitle />}
      <nav className="sidebar" aria-label={strings.chats}>
        {sidebarPanel(route) ?? (
          <ChatList
            current={chat}
            isArchive={route.type === 'chats' && route.isArchive}
            typing={typing}
            today={today}
          />
        )}
        <HistoryTransfers />
      </nav>
      <main className="pane">
        {chat ? (
          <Conversation
            key={chat}
            chat={chat}
            focusId={route.type === 'chat' ? route.focusId : undefined}
            typing={typing.get(chat)}
          />
        ) : (
          <div className="conversation">
            <div className="empty-state">
              <span className="brand">
                <Brand />
              </span>
              <p>
                <PrivacyNotice />
              </p>
            </div>
          </div>
        )}
      </main>
      {details && <aside className="details">{details}</aside>}
      <Suspense>
        {route.type === 'image' && <Viewer chat={route.chat} localId={route.localId} />}
      </Suspense>
    </div>
  )
}

/** Returns the panel that replaces the chat list, if any. */
function sidebarPanel(route: Route): ReactNode {
  if (route.type === 'forward') return <ForwardPanel chat={route.chat} localIds={route.localIds} />
  if (route.type === 'join')
    return <JoinGroup group={route.group} code={route.code} name={route.name} />
  const PanelComponent = route.type === 'panel' ? PANELS[route.panel] : undefined
  return (
    PanelComponent && (
      <Suspense>
        <PanelComponent />
      </Suspense>
    )
  )
}

/** Returns the panel shown next to the conversation, if any. */
function detailsPanel(route: Route): ReactElement | false {
  if (route.type === 'report')
    return (
      <ReportPanel
        key={`${route.chat}/${route.localId}`}
        chat={route.chat}
        localId={route.localId}
      />
    )
  if (route.type === 'verify')
    return (
      <Suspense>
        <Verify key={route.chat} user={route.chat} scanned={route.digits} />
      </Suspense>
    )
  if (route.type === 'info') return <ChatInfo key={route.chat} chat={route.chat} />
  return route.type === 'receipts' && <GroupReceipts chat={route.chat} localId={route.localId} />
}

function HistoryTransfers(): ReactNode {
  const transfers = useQuery(
    'history',
    (roost) => roost.getHistoryTransfers(),
    ({ type }) => type === 'history',
  )
  if (useConnection().type === 'ended' || !transfers?.length) return null
  return (
    <div className="notice-cards">
      <Suspense>
        {transfers.map((transfer) => (
          <TransferCard key={transfer.id} transfer={transfer} />
        ))}
      </Suspense>
    </div>
  )
}

/** Shows the number of unread messages in the tab title. */
function DocumentTitle(): ReactNode {
  const count = useQuery(
    'unread',
    (roost) => roost.getUnreadCount(),
    ({ type }) => type === 'changed',
  )
  useEffect(() => {
    document.title = count ? `(${count}) Roost` : 'Roost'
  }, [count])
  return null
}

/** Re-renders the app when "Today" becomes "Yesterday" or the time zone changes. */
function useToday(): number {
  const [day, setDay] = useState(startOfDay(Date.now()))
  useEffect(() => {
    const timer = setInterval(() => setDay(startOfDay(Date.now())), 30_000)
    return () => clearInterval(timer)
  }, [])
  return day
}
