import { createRoot } from 'react-dom/client'
import { open } from 'roost-sdk-js'
import { App } from './app'
import { registerServiceWorker } from './app_update'
import { attempt, showError } from './attempt'
import { baseUrl, storageName } from './base_url'
import { ErrorBoundary } from './components/error_boundary'
import { RoostContext } from './hooks'
import { setDocumentLanguage, strings } from './i18n'
import { mirrorUnread, resetNotifications } from './notifications'
import { onSignedOut } from './signed_out'
import { playSoundOnMessages } from './sound'
import { clearStorage } from './web_storage'

const root = document.getElementById('root')
if (!root) throw new Error('index.html has no #root')

setDocumentLanguage()
// Without persistent storage, the browser may evict the local data.
navigator.storage?.persist?.().catch(console.warn)
const encryption = HAS_ENCRYPTION ? undefined : false
const roost = await open({ name: storageName('roost'), seedNode: baseUrl(), encryption }).catch(
  (error: unknown) => {
    createRoot(root).render(
      <p className="hint">{isSecureContext ? strings.storageBlocked : strings.httpsRequired}</p>,
    )
    throw error
  },
)

/** Deletes what the app keeps outside the SDK's store. */
async function forgetUser(): Promise<void> {
  clearStorage()
  await resetNotifications().catch(console.warn)
}

// The push worker may have deleted the chats while no tab was open.
if (!roost.account) await forgetUser()
onSignedOut(roost, () =>
  attempt(async () => {
    await forgetUser()
    // Reloading drops what is in memory, such as object URLs and files that were not sent.
    history.replaceState(null, '', location.pathname)
    location.reload()
  }),
)
addEventListener('unhandledrejection', ({ reason }) => showError(reason))
mirrorUnread(roost)
playSoundOnMessages(roost)
createRoot(root).render(
  <RoostContext value={roost}>
    <ErrorBoundary>
      <App />
    </ErrorBoundary>
  </RoostContext>,
)

registerServiceWorker().catch(console.warn)
