/**
 * The map of shards on nodes. A small cluster is a table with a cell for each replica. A large one
 * is a grid of nodes and a grid of shards, in which selecting one highlights its counterparts.
 */

import { type PointerEvent, type ReactNode, useMemo, useState } from 'react'
import { bytes, compact, count, plural, shardName } from './format'
import { type Replica, type StatusResponse, Verdict } from './gen/roost/admin/v1/admin_pb'
import { describeNode, sortByName } from './nodes'

const TABLE_NODES_MAX = 12
/** Maximum number of shards in the table, including the meta shard and pending splits. */
const TABLE_SHARDS_MAX = 17
/** Smallest lag that is highlighted. Nodes report at different times, so some lag is normal. */
const LAG_ENTRIES_MIN = 100n
/** Number of moves and troubled shards that are listed below the map. */
const LISTED_MAX = 6

/** The states of a replica or a shard, with their legend, from the most to the least urgent. */
const KINDS = {
  unavailable: 'Unavailable',
  down: 'Replica down',
  moving: 'Moving',
  lagging: 'Lagging',
  impaired: 'Faulty node',
  leader: 'Leader',
  follower: 'Follower',
  settled: 'In sync',
  planned: 'To be split off',
}
type Kind = keyof typeof KINDS
const ORDER = Object.keys(KINDS) as Kind[]

interface Cell {
  node: string
  kind: Kind
  label: string
  text: string
}

interface ShardView {
  id: number
  leader: string
  kind: Kind
  cells: Cell[]
  /** A sentence for each replica, and for each move. */
  description: string
}

/** Returns the shards that, according to the server, do not serve their users. */
export const unavailableShards = ({ problems }: StatusResponse): Set<number> =>
  new Set(problems.flatMap((it) => (it.verdict === Verdict.UNAVAILABLE ? it.shards : [])))

function toCell(replica: Replica, leader: string, faultyNodes: Set<string>): Cell {
  const { node, role, lagEntries, snapshotBytes } = replica
  const cell = (kind: Kind, label: string, text = role): Cell => ({ node, kind, label, text })
  if (role === 'unreachable' || role === 'failed') return cell('down', '✕')
  const impaired = (label: string) => cell('impaired', label, `${role}, see problems`)
  if (node === leader) return faultyNodes.has(node) ? impaired('L') : cell('leader', 'L')
  if (snapshotBytes !== undefined) return cell('moving', '↓', `received ${bytes(snapshotBytes)}`)
  if (role === 'learner' || role === 'copying files') return cell('moving', '↓')
  if (lagEntries < LAG_ENTRIES_MIN)
    return faultyNodes.has(node) ? impaired('!') : cell('follower', '')
  return cell('lagging', `−${compact(lagEntries)}`, `${count(lagEntries)} entries behind`)
}

function toViews(status: StatusResponse): ShardView[] {
  const names = new Map(status.nodes.map((node) => [node.id, node.name]))
  const name = (id: string): string => names.get(id) ?? id
  const moving = new Set(status.moves.map((move) => move.shard))
  const unavailable = unavailableShards(status)
  // A problem that lists shards shows in the state of their replicas.
  const faultyNodes = new Set(status.problems.flatMap((it) => (it.shards.length ? [] : it.nodes)))
  const views = status.shards.map(({ id, leader, replicas }): ShardView => {
    const cells = replicas.map((replica) => toCell(replica, leader, faultyNodes))
    const parts = cells.map((cell) => `${name(cell.node)} ${cell.text}`)
    const state = leader && !unavailable.has(id) ? 'settled' : 'unavailable'
    const kinds = new Set([state, ...cells.map((cell) => cell.kind)])
    const moves = moving.has(id) ? status.moves.filter((move) => move.shard === id) : []
    for (const { node, from, reason } of moves) {
      const source = replicas.find((replica) => replica.replica === from)?.node
      parts.push(`moving ${source ? `from ${name(source)} ` : ''}to ${name(node)}: ${reason}`)
      kinds.add('moving')
      if (!cells.some((cell) => cell.node === node))
        cells.push({ node, kind: 'moving', label: '↓', text: 'incoming' })
    }
    const kind = ORDER.find((it) => it !== 'leader' && it !== 'follower' && kinds.has(it))
    const description = (leader ? parts : ['no leader', ...parts]).join(' · ')
    return { id, leader, cells, kind: kind ?? 'settled', description }
  })
  for (let id = status.shards.length - 1; id < status.targetShards; id++)
    views.push({ id, leader: '', cells: [], kind: 'planned', description: 'not split off yet' })
  return views.sort((a, b) => a.id - b.id)
}

export function ShardMap({ status }: { status: StatusResponse }): ReactNode {
  const shards = useMemo(() => toViews(status), [status])
  const isSmall = status.nodes.length <= TABLE_NODES_MAX && shards.length <= TABLE_SHARDS_MAX
  const kinds = shards.flatMap((it) => (isSmall ? it.cells.map((cell) => cell.kind) : it.kind))
  const activities = [
    status.targetShards > 0 && `Splitting to ${count(status.targetShards)} shards`,
    status.moves.length > 0 && `${plural(status.moves.length, 'replica')} moving`,
    status.movesPaused && 'Moves are paused',
  ]
  return (
    <section className={`box map ${shards.length > 9 || !isSmall ? 'wide' : ''}`}>
      <header>
        <h2>Shards</h2>
        <b>{activities.filter(Boolean).join(' · ')}</b>
        <ul className="legend">
          {ORDER.filter((kind) => kinds.includes(kind)).map((kind) => (
            <li key={kind}>
              <span className={`swatch ${kind}`} />
              {KINDS[kind]} {!isSmall && <b>{count(kinds.filter((it) => it === kind).length)}</b>}
            </li>
          ))}
        </ul>
      </header>
      {isSmall ? (
        <>
          <Table status={status} shards={shards} />
          <ShardList shards={shards} kinds={['moving']} />
        </>
      ) : (
        <Grids status={status} shards={shards} />
      )}
    </section>
  )
}

/** Describes the first shards of the given kinds. */
function ShardList({ shards, kinds }: { shards: ShardView[]; kinds: Kind[] }): ReactNode {
  const listed = kinds.flatMap((kind) => shards.filter((shard) => shard.kind === kind))
  return (
    <div className="shard-list">
      {listed.slice(0, LISTED_MAX).map((shard) => (
        <ShardLine key={shard.id} shard={shard} />
      ))}
    </div>
  )
}

function ShardLine({ shard }: { shard: ShardView }): ReactNode {
  return (
    <p>
      <span className={`swatch ${shard.kind}`} />
      <b>Shard {shardName(shard.id)}</b> {shard.description}
    </p>
  )
}

function Table({ status, shards }: { status: StatusResponse; shards: ShardView[] }): ReactNode {
  return (
    <table>
      <thead>
        <tr>
          <th>Node</th>
          {shards.map(({ id, kind }) => (
            <th key={id} className={kind === 'unavailable' ? 'bad' : ''}>
              {shardName(id)}
              {kind === 'unavailable' && <small>out</small>}
              {kind === 'planned' && <small>to split</small>}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {sortByName(status.nodes).map((node) => (
          <tr key={node.id}>
            <th scope="row">{node.name}</th>
            {shards.map(({ id, cells, description }) => {
              const cell = cells.find((cell) => cell.node === node.id)
              return (
                <td key={id} title={`Shard ${shardName(id)}: ${description}`}>
                  {cell && (
                    <span className={`cell ${cell.kind}`} role="img" aria-label={cell.text}>
                      {cell.label}
                    </span>
                  )}
                </td>
              )
            })}
          </tr>
        ))}
      </tbody>
    </table>
  )
}

function Grids({ status, shards }: { status: StatusResponse; shards: ShardView[] }): ReactNode {
  const [nodeId, setNodeId] = useState('')
  const [query, setQuery] = useState('')
  const selected = shards.find((shard) => shardName(shard.id) === query.trim())
  const columns = Math.max(32, 2 ** Math.ceil(Math.log2(2 * (shards.length - 1)) / 2))
  // One path for each color draws thousands of shards with a few elements.
  const paths = new Map<string, string>()
  const square = (index: number): string =>
    `M${(index % columns) + 0.08} ${Math.floor(index / columns) + 0.08}h.84v.84h-.84z`
  const leaders = new Map<string, number>()
  for (const [index, { kind, cells, leader }] of shards.entries()) {
    const color = nodeId ? (cells.find((cell) => cell.node === nodeId)?.kind ?? 'planned') : kind
    paths.set(color, (paths.get(color) ?? '') + square(index))
    leaders.set(leader, (leaders.get(leader) ?? 0) + 1)
  }
  const point = ({ currentTarget, clientX, clientY }: PointerEvent): void => {
    const { left, top, width } = currentTarget.getBoundingClientRect()
    const toCells = (pixels: number): number => Math.floor((pixels * columns) / width)
    const shard = shards[toCells(clientY - top) * columns + toCells(clientX - left)]
    setQuery(shard ? shardName(shard.id) : '')
  }
  return (
    <div className="grids">
      <div>
        <p className="muted">
          Nodes, and how many shards they lead. Select one to see its replicas.
        </p>
        <div className="tiles">
          {sortByName(status.nodes).map((node) => {
            const { tone, text } = describeNode(node, status)
            const isHost = selected?.cells.some((cell) => cell.node === node.id)
            return (
              <button
                key={node.id}
                type="button"
                className={`tile ${tone} ${isHost ? 'host' : ''}`}
                title={`${node.name}: ${text}`}
                aria-pressed={node.id === nodeId}
                onClick={() => setNodeId(node.id === nodeId ? '' : node.id)}
              >
                <span className="truncate">{node.name}</span>
                <b>{node.load ? (leaders.get(node.id) ?? 0) : '✕'}</b>
              </button>
            )
          })}
        </div>
      </div>
      <div>
        <p className="muted">
          {nodeId
            ? 'The replicas of the selected node; leaders are solid.'
            : 'One square for each shard. Point at one to see its nodes.'}
        </p>
        <svg
          viewBox={`0 0 ${columns} ${Math.ceil(shards.length / columns)}`}
          role="img"
          aria-label="Shards by state"
          onPointerMove={point}
          onPointerDown={point}
        >
          {ORDER.toReversed().map((kind) => (
            <path key={kind} className={kind} d={paths.get(kind)} />
          ))}
          {selected && <path className="selected" d={square(shards.indexOf(selected))} />}
        </svg>
        <div className="inspector">
          <input
            aria-label="Find a shard"
            placeholder="Find a shard"
            value={query}
            onChange={(event) => setQuery(event.target.value)}
          />
          {selected && <ShardLine shard={selected} />}
        </div>
        <ShardList
          shards={shards}
          kinds={['unavailable', 'moving', 'lagging', 'down', 'impaired']}
        />
      </div>
    </div>
  )
}
