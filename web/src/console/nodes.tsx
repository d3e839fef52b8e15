/** The table of nodes, with the actions that drain and resume them. */

import { type ReactNode, useState } from 'react'
import { Action } from './action'
import { admin, sentence } from './api'
import { count } from './format'
import { type Node, type StatusResponse, Verdict } from './gen/roost/admin/v1/admin_pb'
import { NodeState } from './gen/roost/storage/v1/cluster_pb'
import type { Poll } from './polling'

/** Number of rows shown until the operator asks for all. */
const ROWS_MAX = 8

const STATE_NAMES: Record<NodeState, string> = {
  [NodeState.UNSPECIFIED]: 'Unknown',
  [NodeState.SERVING]: 'Serving',
  [NodeState.DRAINED]: 'Drained',
  [NodeState.LEAVING]: 'Leaving',
  [NodeState.LOST]: 'Lost',
}

const collator = new Intl.Collator('en', { numeric: true })
export const sortByName = (nodes: Node[]): Node[] =>
  nodes.toSorted((a, b) => collator.compare(a.name, b.name))

/** Returns a node's state in words, and its color. A lower rank needs attention sooner. */
export function describeNode(node: Node, { problems }: StatusResponse) {
  const state = STATE_NAMES[node.state] ?? 'Unknown'
  const prefix = node.state === NodeState.SERVING ? '' : `${state}, `
  if (!node.load) return { rank: 0, tone: 'bad', text: `${prefix}Unreachable` }
  if (!node.ready) return { rank: 1, tone: 'warn', text: `${prefix}Not ready` }
  if (problems.some((problem) => problem.nodes.includes(node.id)))
    return { rank: 2, tone: 'warn', text: `${state}, see problems` }
  return prefix ? { rank: 3, tone: 'moving', text: state } : { rank: 4, tone: 'good', text: state }
}

export function NodeTable({ status, poll }: { status: StatusResponse; poll: Poll }): ReactNode {
  const syncTime = ({ id, load }: Node): string => {
    const ms = load && poll.samples.findLast((it) => it.syncMs?.has(id))?.syncMs?.get(id)
    return ms === undefined ? '–' : `${ms.toFixed(ms < 10 ? 1 : 0)} ms`
  }
  const toneOf = ({ id }: Node, ...codes: string[]): string =>
    status.problems.some((it) => codes.includes(it.code) && it.nodes.includes(id)) ? 'warn' : ''
  const [showsAll, setShowsAll] = useState(false)
  const isLong = status.nodes.length > ROWS_MAX
  const rows = sortByName(status.nodes).map((node) => ({ node, ...describeNode(node, status) }))
  // A short table keeps its order, so that no button moves under the pointer.
  if (isLong) rows.sort((a, b) => a.rank - b.rank)
  return (
    <section className="box nodes">
      <header>
        <h2>Nodes</h2>
        {isLong && (
          <button type="button" className="link" onClick={() => setShowsAll(!showsAll)}>
            {showsAll ? `Show only the first ${ROWS_MAX}` : `Show all ${rows.length}`}
          </button>
        )}
      </header>
      <table>
        <thead>
          <tr>
            {['Node', 'State', 'Disk used', 'Disk sync', 'Sessions', 'Version', 'Action'].map(
              (title) => (
                <th key={title}>{title}</th>
              ),
            )}
          </tr>
        </thead>
        <tbody>
          {rows.slice(0, showsAll ? undefined : ROWS_MAX).map(({ node, tone, text }) => (
            <tr key={node.id}>
              <th scope="row" title={`Node id ${node.id}`}>
                {node.name}
                <small>{[node.zone, node.address].filter(Boolean).join(' · ')}</small>
              </th>
              <td>
                <span className={`pill ${tone}`}>{text}</span>
                <small className="note">
                  <StopAdvice node={node} status={status} />{' '}
                  {[node.blockedReason, node.waitReasons].filter(Boolean).map(sentence).join(' ')}
                </small>
              </td>
              <td className={toneOf(node, 'disk_full', 'disk_space_low')}>
                {node.load ? <DiskUse ratio={1 - node.load.diskFreeRatio} /> : '–'}
              </td>
              <td className={toneOf(node, 'disk_slow')}>{syncTime(node)}</td>
              <td>{node.load ? count(node.load.sessions) : '–'}</td>
              <td>{node.version}</td>
              <td>
                <NodeAction node={node} status={status} isDisabled={!poll.isCurrent} />
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  )
}

function DiskUse({ ratio }: { ratio: number }): ReactNode {
  return (
    <span className="disk">
      <span className="bar">
        <span style={{ inlineSize: `${100 * ratio}%` }} />
      </span>
      {Math.round(100 * ratio)}%
    </span>
  )
}

/** Gives the answer of `roost node ok-to-stop`, unless any node of a healthy cluster may stop. */
function StopAdvice({ node, status }: { node: Node; status: StatusResponse }): ReactNode {
  const isDrained = node.state === NodeState.DRAINED
  if (node.stopBlocker && isDrained) return `Do not stop it yet: ${sentence(node.stopBlocker)}`
  if (node.stopBlocker) return <b title={node.stopBlocker}>Do not stop it.</b>
  if (!isDrained && (status.verdict === Verdict.HEALTHY || !node.load)) return null
  // A node of an older version sends neither a verdict nor a reason.
  if (!status.verdict) return 'Run “roost node ok-to-stop” before you stop it.'
  const isLeader = status.shards.some((shard) => shard.leader === node.id)
  return isLeader ? 'It can be stopped, but still leads shards.' : 'It can be stopped.'
}

function NodeAction(props: { node: Node; status: StatusResponse; isDisabled: boolean }): ReactNode {
  const { node, status, isDisabled } = props
  // Removals are started and canceled only on the command line.
  if (node.state !== NodeState.SERVING && node.state !== NodeState.DRAINED) return null
  const isDrained = node.state === NodeState.DRAINED
  // The audit log records this argument, so prefer the name.
  const isNameUnique = status.nodes.filter((it) => it.name === node.name).length === 1
  const state = isDrained ? NodeState.SERVING : NodeState.DRAINED
  const effect = isDrained
    ? 'It may lead shards and receive replicas again.'
    : 'Other nodes take over as leaders of its shards. It keeps its replicas and its clients.'
  const isNeeded = !isDrained && node.stopBlocker !== ''
  return (
    <Action
      verb={isDrained ? 'Resume' : 'Drain'}
      subject={node.name}
      consequence={
        isNeeded
          ? 'Do not stop this node, because its shards need it. Draining only hands over leadership.'
          : effect
      }
      isDisabled={isDisabled}
      change={() => admin.setNodeState({ node: isNameUnique ? node.name : node.id, state })}
    />
  )
}
