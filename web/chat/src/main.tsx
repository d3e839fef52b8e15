import { createRoot } from 'react-dom/client'
import { open } from 'roost-client'
import { App } from './app'
import { homeUrl, storageName } from './home'
import { showWhileHidden } from './notices'
import { ErrorBoundary } from './parts/error_boundary'
import { Device } from './roost'
import { keepFiles } from './update'
import { nameLanguage, words } from './words'

const root = document.getElementById('root')
if (!root) throw new Error('index.html has no #root')

nameLanguage()
// The browser may delete the data of pages that do not ask for it.
void navigator.storage?.persist?.()
const roost = await open({ name: storageName('roost'), home: homeUrl() }).catch((error: unknown) => {
  createRoot(root).render(<p className="hint">{isSecureContext ? words.noStore : words.noHttps}</p>)
  throw error
})
showWhileHidden(roost)
createRoot(root).render(
  <Device value={roost}>
    <ErrorBoundary>
      <App />
    </ErrorBoundary>
  </Device>,
)

keepFiles().catch(console.warn)
