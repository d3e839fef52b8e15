/** The operator console: login, navigation, and the notice that its node is unreachable. */

import { Code, ConnectError } from '@connectrpc/connect'
import { type ReactNode, useEffect, useState, useSyncExternalStore } from 'react'
import { createRoot } from 'react-dom/client'
import { ErrorMessage } from '../components/async_action'
import { Brand, Icon } from '../components/icon'
import { AccountPage } from './account'
import { describeError, isUnreachable, loadToken, storeToken } from './api'
import { ClusterPage, verdictOf } from './cluster'
import { clock } from './format'
import { type Poll, useStatus } from './polling'
import { RunbookPage } from './runbook'

const PAGES = { cluster: 'Cluster', account: 'Account', runbook: 'Runbook' }

function subscribeToHash(onChange: () => void): () => void {
  addEventListener('hashchange', onChange)
  return () => removeEventListener('hashchange', onChange)
}

function App(): ReactNode {
  const [wasRejected, setRejected] = useState(false)
  const token = useSyncExternalStore(subscribeToHash, loadToken)
  const setToken = (token: string): void => {
    storeToken(token)
    setRejected(!token)
    dispatchEvent(new Event('hashchange'))
  }
  if (token) return <Console key={token} onRejected={() => setToken('')} />
  return (
    <main className="login">
      <form className="box" action={(form) => setToken(String(form.get('token')).trim())}>
        <h1 className="brand">
          <Brand /> <span className="muted">console</span>
        </h1>
        <p>
          Open the link that <code>roost console</code> prints, or paste the content of{' '}
          <code>admin.token</code> from a node’s data directory.
        </p>
        <label className="form-field">
          Admin token
          <span>
            <input name="token" type="password" autoComplete="off" required />
          </span>
        </label>
        <ErrorMessage text={wasRejected ? 'The token is wrong, or has been rotated.' : ''} />
        <button type="submit" className="button primary">
          Open the console
        </button>
      </form>
    </main>
  )
}

function Console({ onRejected }: { onRejected: () => void }): ReactNode {
  const poll = useStatus()
  const hash = useSyncExternalStore(subscribeToHash, () => location.hash)
  const [name = '', anchor] = hash.slice(1).split('/')
  const page = Object.hasOwn(PAGES, name) ? name : 'cluster'
  const status = poll.last?.status
  const ownNode = status?.nodes.find((node) => node.id === status.responder)?.name
  const verdict = verdictOf(poll)
  useEffect(() => {
    document.title = `${verdict.title} · Roost console`
    if (ConnectError.from(poll.error).code === Code.Unauthenticated) onRejected()
  })
  return (
    <>
      <header className="masthead">
        <h1 className="brand">
          <Brand /> <span className="muted">console</span>
        </h1>
        <nav>
          {Object.entries(PAGES).map(([id, title]) => (
            <a key={id} href={`#${id}`} aria-current={id === page ? 'page' : undefined}>
              {title}
            </a>
          ))}
        </nav>
        <p className="muted">
          {poll.last && `From ${ownNode ?? location.host} at ${clock(poll.last.atMs)}`}
          <span className={`pill ${verdict.tone}`}>{verdict.title}</span>
        </p>
      </header>
      <main className="content">
        <ConnectionNotice poll={poll} node={ownNode ?? location.host} />
        {page === 'cluster' && <ClusterPage poll={poll} />}
        {page === 'account' && <AccountPage />}
        {page === 'runbook' && <RunbookPage anchor={anchor} />}
      </main>
    </>
  )
}

function ConnectionNotice({ poll, node }: { poll: Poll; node: string }): ReactNode {
  if (poll.isCurrent || !(poll.error || poll.last)) return null
  const isSilent = !poll.error || isUnreachable(poll.error)
  return (
    <div className="notice bad" role="alert">
      <Icon name="offline" />
      <p>
        <b>
          {isSilent
            ? `This console’s node, ${node}, is unreachable.`
            : `No status is available: ${describeError(poll.error)}`}
        </b>
        {poll.last && `The data on this page is from ${clock(poll.last.atMs)}. `}
        The console keeps trying. Check the node and your tunnel to it, or run{' '}
        <code>roost console</code> on another node.
      </p>
    </div>
  )
}

const root = document.getElementById('root')
if (root) createRoot(root).render(<App />)
