import { createRoot } from 'react-dom/client'
import { open } from 'roost-sdk-js'
import { App } from './app'
import { registerServiceWorker } from './app_update'
import { baseUrl, storageName } from './base_url'
import { ErrorBoundary } from './components/error_boundary'
import { RoostContext } from './hooks'
import { setDocumentLanguage, strings } from './i18n'
import { notifyWhileHidden } from './notifications'
import { playSoundOnMessages } from './sound'

const root = document.getElementById('root')
if (!root) throw new Error('index.html has no #root')

setDocumentLanguage()
// Without persistent storage, the browser may evict the local data.
void navigator.storage?.persist?.()
const roost = await open({ name: storageName('roost'), seedNode: baseUrl() }).catch(
  (error: unknown) => {
    createRoot(root).render(
      <p className="hint">{isSecureContext ? strings.storageBlocked : strings.httpsRequired}</p>,
    )
    throw error
  },
)
notifyWhileHidden(roost)
playSoundOnMessages(roost)
createRoot(root).render(
  <RoostContext value={roost}>
    <ErrorBoundary>
      <App />
    </ErrorBoundary>
  </RoostContext>,
)

registerServiceWorker().catch(console.warn)
