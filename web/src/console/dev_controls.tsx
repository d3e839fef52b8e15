/** The controls of `roost dev`. A real node lacks their endpoints, so it shows nothing here. */

import { type ReactNode, useEffect, useState } from 'react'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Icon } from '../components/icon'
import { Action } from './action'
import { callDev, type DevState, describeError } from './api'
import { count } from './format'
import { repeat } from './polling'

const INTERVAL_MS = 500

export function DevControls(): ReactNode {
  const [state, setState] = useState<DevState>()
  const { error, run } = useAsyncAction(describeError)
  useEffect(
    () =>
      repeat(async () => {
        // After a failure, hide the counts rather than show stale ones, and try again.
        const state = await callDev().catch(() => null)
        setState(state ?? undefined)
        return state === undefined ? undefined : INTERVAL_MS
      }),
    [],
  )
  if (!state) return null
  const { isSending, accepted, received, lost } = state.traffic
  const change = async (path: string): Promise<void> => setState(await callDev(path))
  return (
    <section className="box dev" aria-label="Development cluster">
      <p>
        <b>Development cluster</b>
        <small>Start traffic, kill a node, and watch the leaders move.</small>
      </p>
      <div className="buttons">
        <button
          type="button"
          className="button small primary"
          onClick={() => run(() => change(`traffic/${isSending ? 'stop' : 'start'}`))}
        >
          <Icon name={isSending ? 'pause' : 'play'} />
          {isSending ? 'Stop' : 'Start'} sample traffic
        </button>
        {state.nodes.map(({ number, name, isRunning }) => (
          <Action
            key={number}
            verb={isRunning ? 'Kill' : 'Restart'}
            subject={name}
            showsSubject
            isDestructive={isRunning}
            consequence={
              isRunning
                ? 'Its process gets SIGKILL, as in a crash. Its data stays on the disk.'
                : 'It starts from its data, and catches up with the other nodes.'
            }
            change={() => change(`nodes/${number}/${isRunning ? 'stop' : 'start'}`)}
          />
        ))}
        <ErrorMessage
          text={error || (state.traffic.error && `Traffic ended: ${state.traffic.error}`)}
        />
      </div>
      <dl className="facts">
        {Object.entries({ Accepted: accepted, Received: received, Lost: lost }).map(
          ([name, value]) => (
            <div
              key={name}
              className={name === 'Lost' ? `lost ${lost ? 'bad' : 'good'}` : name.toLowerCase()}
            >
              <dt>{name}</dt>
              <dd>{count(value)}</dd>
            </div>
          ),
        )}
      </dl>
    </section>
  )
}
