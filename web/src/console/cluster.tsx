/** The cluster page. It shows the server's verdict, and never judges health itself. */

import type { ReactNode } from 'react'
import { Icon } from '../components/icon'
import { sentence } from './api'
import { Charts } from './charts'
import { DevControls } from './dev_controls'
import { bytes, count, duration } from './format'
import { type Problem, type StatusResponse, Verdict } from './gen/roost/admin/v1/admin_pb'
import { NodeTable } from './nodes'
import type { Poll } from './polling'
import { findSection, RunbookText } from './runbook'
import { ShardMap, unavailableShards } from './shard_map'

/** Maximum number of warnings shown. Every node may send the same ones under its own name. */
const WARNINGS_MAX = 50

const look = (title: string, tone: string, icon: string, text: string) => ({
  title,
  tone,
  icon,
  text,
})
const UNKNOWN = look('Unknown', 'unknown', 'info', 'There is no current verdict on this cluster.')
const VERDICTS: Partial<Record<Verdict, typeof UNKNOWN>> = {
  [Verdict.HEALTHY]: look('Healthy', 'good', 'verified', 'Users can send and receive messages.'),
  [Verdict.DEGRADED]: look(
    'Degraded',
    'warn',
    'alert',
    'Messages flow, but something needs attention.',
  ),
  [Verdict.UNAVAILABLE]: look('Unavailable', 'bad', 'block', 'Users are not being served.'),
}

export const verdictOf = ({ isCurrent, last }: Poll): typeof UNKNOWN =>
  (isCurrent && last && VERDICTS[last.status.verdict]) || UNKNOWN

export function ClusterPage({ poll }: { poll: Poll }): ReactNode {
  const { title, tone, icon, text } = verdictOf(poll)
  const status = poll.last?.status
  const staleness = poll.isCurrent ? '' : 'stale'
  const warnings = [...new Set(status?.warnings)]
  return (
    <>
      <DevControls />
      <section className={`box overview ${staleness}`}>
        <div className="summary">
          <div className={`verdict ${tone}`} role="status">
            <Icon name={icon} />
            <h2>{title}</h2>
            <p className="muted">
              {text} {poll.isCurrent && status && describeExtent(status)}
            </p>
          </div>
          {status && <Facts status={status} />}
        </div>
        <ul className="problems">
          {status?.problems.map((problem, index, all) => {
            // The message may change with every poll, which must not close the runbook entry.
            const rank = all.slice(0, index).filter((it) => it.code === problem.code).length
            return <ProblemRow key={`${problem.code} ${rank}`} problem={problem} />
          })}
        </ul>
        {warnings.length > 0 && (
          <details className="advice">
            <summary>Advice that does not affect the verdict ({warnings.length})</summary>
            {warnings.slice(0, WARNINGS_MAX).map((warning) => (
              <p key={warning}>{sentence(warning)}</p>
            ))}
          </details>
        )}
      </section>
      {status && (
        <div className={`boxes ${staleness}`}>
          <ShardMap status={status} />
          <NodeTable status={status} poll={poll} />
          <Charts samples={poll.samples} />
        </div>
      )}
    </>
  )
}

/** Says how many shards an outage affects, if any. */
function describeExtent(status: StatusResponse): string {
  const [affected, total] = [unavailableShards(status).size, status.shards.length - 1]
  if (affected === 0) return ''
  if (2 * status.nodes.filter((node) => node.load).length <= status.nodes.length)
    return 'This node reaches no majority. If other nodes are running, ask them too.'
  return affected < total
    ? `This affects ${count(affected)} of ${count(total)} shards.`
    : 'This affects everyone.'
}

function ProblemRow({ problem }: { problem: Problem }): ReactNode {
  const { title, tone } = VERDICTS[problem.verdict] ?? UNKNOWN
  const section = findSection(problem.runbook)
  return (
    <li>
      <details>
        <summary>
          <span className={`pill ${tone}`}>{title}</span>
          <span className="message">{sentence(problem.message)}</span>
          <code>{problem.code}</code>
          <span className="link">
            What to do <Icon name="next" />
          </span>
        </summary>
        <h3>
          Runbook: <a href={`#runbook/${problem.runbook}`}>{section?.title ?? problem.runbook}</a>
        </h3>
        <RunbookText html={section?.html ?? 'The runbook of this version has no such section.'} />
      </details>
    </li>
  )
}

function Facts({ status }: { status: StatusResponse }): ReactNode {
  const { nodes, queues, backupMs, targetShards } = status
  const loads = nodes.flatMap((node) => node.load ?? [])
  const versions = [...new Set(nodes.map((node) => node.version))].sort()
  const sessions = loads.reduce((sum, load) => sum + load.sessions, 0n)
  const oldestMs = Number(queues?.oldestEntryAgeMs ?? 0)
  const backupTime = new Date(Number(backupMs)).toLocaleString('en-GB', {
    dateStyle: 'medium',
    timeStyle: 'short',
  })
  const facts = [
    ['Nodes', `${nodes.filter((node) => node.ready).length} of ${nodes.length}`, 'ready'],
    // The list includes the meta shard.
    [
      'Shards',
      count(status.shards.length - 1),
      targetShards ? `of ${count(targetShards)}` : 'and meta',
    ],
    ['Sessions', count(sessions), loads.length < nodes.length ? 'that are known' : 'in total'],
    // Only leaders report their queues. A smaller number would look like data loss.
    status.shards.every((shard) => shard.leader)
      ? [
          'Queues',
          bytes(queues?.bytes ?? 0n),
          oldestMs ? `oldest ${duration(oldestMs)}` : 'nothing waits',
        ]
      : ['Queues', 'Unknown', 'without all leaders'],
    [
      'Version',
      versions.length > 1 ? 'Mixed' : versions[0],
      versions.length > 1 ? versions.join(', ') : `feature level ${status.activeLevel}`,
    ],
    [
      'Last backup',
      backupMs ? `${duration(Date.now() - Number(backupMs))} ago` : 'Never',
      backupMs ? backupTime : 'see roost backup',
    ],
  ]
  return (
    <dl className="facts">
      {facts.map(([name, value, note]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
          <dd className="muted">{note}</dd>
        </div>
      ))}
    </dl>
  )
}
