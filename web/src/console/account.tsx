/** The account page. The calls that it can make return no message content. */

import { type ReactNode, useState } from 'react'
import { toRoostId } from 'roost-sdk-js'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Icon } from '../components/icon'
import { Action } from './action'
import { admin, describeError } from './api'
import { bytes, count } from './format'
import type { Account } from './gen/roost/admin/v1/admin_pb'

/** Accepts a phone number as people write it, `user:ID`, or the name of a service account. */
const parseUser = (text: string): string =>
  text.startsWith('+') ? text.replace(/\(0\)|[\s()/.-]/g, '') : toRoostId(text)

export function AccountPage(): ReactNode {
  const [query, setQuery] = useState('')
  const [account, setAccount] = useState<Account>()
  const { isBusy, error, run } = useAsyncAction(describeError)
  const lookUp = (user: string): void => {
    setAccount(undefined)
    run(async () => setAccount(await admin.getAccount({ user: parseUser(user) })))
  }
  return (
    <div className="account">
      <form className="box" action={() => lookUp(query.trim())}>
        <h2>Look up an account</h2>
        <div className="buttons">
          <label className="search">
            <Icon name="search" />
            <input
              aria-label="Phone number, user:ID or service account"
              placeholder="Phone number, user:ID or service account"
              autoComplete="off"
              required
              value={query}
              onChange={(event) => setQuery(event.target.value)}
            />
          </label>
          <button type="submit" className="button primary" disabled={isBusy}>
            Look up
          </button>
        </div>
        <p className="muted">
          Each lookup is recorded in the audit log. The console never shows message content.
        </p>
        <ErrorMessage text={error} />
      </form>
      {account && <Details account={account} reload={() => lookUp(account.user)} />}
    </div>
  )
}

function Details({ account, reload }: { account: Account; reload: () => void }): ReactNode {
  const { user, devices, suspended } = account
  const facts = {
    'Queued messages': count(account.queuedEntries),
    'Queue size': bytes(account.queuedBytes),
  }
  return (
    <section className="box">
      <header>
        <h2>{user}</h2>
        <span className="muted">
          In the audit log: <code>{account.auditId}</code>
        </span>
        <span className={`pill ${suspended ? 'bad' : 'good'}`}>
          {suspended ? 'Suspended' : 'Active'}
        </span>
      </header>
      <dl className="facts">
        {Object.entries(facts).map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
      </dl>
      <table>
        <thead>
          <tr>
            <th>Device</th>
            <th>Device number</th>
            <th>Queue position</th>
          </tr>
        </thead>
        <tbody>
          {devices.map(({ device, name, cursor }) => (
            <tr key={device}>
              <th scope="row">
                <bdi>{name}</bdi>
              </th>
              <td>{device}</td>
              <td>{count(cursor?.seq ?? 0)}</td>
            </tr>
          ))}
        </tbody>
      </table>
      {devices.length === 0 && <p className="muted">No device is signed in.</p>}
      <div className="buttons">
        <Action
          verb={suspended ? 'Reinstate' : 'Suspend'}
          subject={user}
          isDestructive={!suspended}
          consequence={
            suspended
              ? 'Its devices can connect again.'
              : 'Its sessions close, and its devices cannot connect until you reinstate it.'
          }
          change={() => admin.suspendAccount({ user, suspended: !suspended }).then(reload)}
        />
        <Action
          verb="Sign out"
          subject={user}
          isDestructive
          consequence="All of its devices are removed, and the user must sign in again on each. This cannot be undone."
          change={() => admin.signOutAccount({ user }).then(reload)}
        />
      </div>
    </section>
  )
}
