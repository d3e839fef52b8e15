/** From a token to the chats of its user. Each user has a store of their own, so the next user of a browser sees nothing of the last one. */

import { type ReactNode, useEffect, useState, useSyncExternalStore } from 'react'
import { Code, open, Refusal, type Roost, userOf } from 'roost-client'
import { Panes } from '../app'
import { browserName } from '../names'
import { ErrorBoundary } from '../parts/error_boundary'
import { Icon } from '../parts/icon'
import { addGroups, Device, OnScreen, useConnection, useRoost } from '../roost'
import { words } from '../words'
import { texts } from './texts'

/** The shortest pause after a login that may succeed later. */
const RETRY_MS = 3_000
const PASSING = [Code.UNAVAILABLE, Code.OVERLOADED, Code.TOO_MANY_REQUESTS]

interface Props {
  token: string
  onRefused: (refusal: Refusal) => void
}

export function userIn(token: string | null): string | undefined {
  try {
    return userOf(token ?? '')
  } catch {
    return undefined
  }
}

/** `nodes` has URLs with spaces between them. A single node names the others. */
export function openDevice(user: string, nodes: string): Promise<Roost> {
  const all = nodes.trim().split(/\s+/).map((node) => node.replace(/\/$/, ''))
  return open({ name: `roost ${user}`, home: all[0], nodes: all.length > 1 ? all : undefined })
}

export function Login({ nodes, isOnScreen, ...props }: Props & { nodes: string; isOnScreen: boolean }): ReactNode {
  const user = userIn(props.token)
  if (!isSecureContext) return <State icon="lock" title={words.noHttps} />
  if (!user) return <Malformed {...props} />
  return (
    <OnScreen value={isOnScreen}>
      <Opened key={`${user} ${nodes}`} user={user} nodes={nodes}>
        <ErrorBoundary>
          <Entrance {...props} />
        </ErrorBoundary>
      </Opened>
    </OnScreen>
  )
}

function Malformed({ token, onRefused }: Props): ReactNode {
  useEffect(() => onRefused(new Refusal(Code.UNAUTHENTICATED, 'the token names no user', 0)), [token, onRefused])
  return <State icon="lock" {...texts.refused} />
}

function Opened({ user, nodes, children }: { user: string; nodes: string; children: ReactNode }): ReactNode {
  const [roost, setRoost] = useState<Roost | 'failed'>()
  useEffect(() => {
    const opening = openDevice(user, nodes)
    opening.then(setRoost, (error: unknown) => {
      console.error(error)
      setRoost('failed')
    })
    return () => void opening.then((roost) => roost.close(), () => {})
  }, [user, nodes])
  if (roost === 'failed') return <State icon="alert" title={words.noStore} />
  return roost ? <Device value={roost}>{children}</Device> : <Opening />
}

/** The chats, or why there are none. */
function Entrance({ token, onRefused }: Props): ReactNode {
  const roost = useRoost()
  const connection = useConnection()
  const account = useSyncExternalStore((tell) => roost.subscribe(tell), () => roost.account)
  const isSignedOut = useSignedOut(token)
  const hasDevice = account !== undefined && !roost.isRemoved
  const failure = useLogin(hasDevice || isSignedOut ? undefined : token, onRefused)
  if (hasDevice) return connection.is === 'ended' ? <Closed code={connection.code} /> : <Panes />
  if (isSignedOut) return <State icon="out" title={words.signedOut} />
  if (!failure) return <Opening />
  if (!(failure instanceof Refusal)) return <State icon="alert" title={words.noStore} />
  return PASSING.includes(failure.code) ? <State icon="offline" {...texts.offline} /> : <Closed code={failure.code} />
}

/** After signing out in any tab, the token that this tab still has must not add a device. */
function useSignedOut(token: string): boolean {
  const roost = useRoost()
  const [spent, setSpent] = useState<string>()
  useEffect(() => roost.subscribe((change) => change.is === 'account' && !roost.account && setSpent(token)), [roost, token])
  return spent === token
}

/** Logs in for as long as there is a token. Returns why the last attempt has failed. */
function useLogin(token: string | undefined, onRefused: Props['onRefused']): unknown {
  const roost = useRoost()
  const [failed, setFailed] = useState<{ token: string; error: unknown }>()
  useEffect(() => {
    if (!token) return setFailed(undefined)
    let isOver = false
    const attempt = (): void => {
      if (!isOver) roost.logIn(token, browserName()).then(() => addGroups(roost).catch(console.warn), fail)
    }
    const fail = (error: unknown): void => {
      if (isOver) return
      setFailed({ token, error })
      if (!(error instanceof Refusal)) console.error(error)
      else if (PASSING.includes(error.code)) setTimeout(attempt, Math.max(RETRY_MS, error.retryAfterMs))
      else onRefused(error)
    }
    attempt()
    return () => void (isOver = true)
  }, [roost, token, onRefused])
  return failed?.token === token ? failed?.error : undefined
}

const Closed = ({ code }: { code: Code }): ReactNode => <State icon="lock" {...(code === Code.SUSPENDED ? texts.suspended : texts.refused)} />

const Opening = (): ReactNode => (
  <div className="blank state late" role="status">
    <p>{texts.opening}</p>
  </div>
)

function State({ icon, title, text }: { icon: string; title: string; text?: string }): ReactNode {
  return (
    <div className="blank state" role="alert">
      <span className="pad">
        <Icon name={icon} />
      </span>
      <h2>{title}</h2>
      {text && <p>{text}</p>}
    </div>
  )
}
