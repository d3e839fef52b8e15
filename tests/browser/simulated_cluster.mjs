// Simulates the status of a cluster with 100 nodes and 4,096 shards, in the middle of a bad day.

import { buildSync } from 'esbuild'

const [bundle] = buildSync({
  stdin: {
    contents: `export * from './web/src/console/gen/roost/admin/v1/admin_pb'
      export { create, toBinary } from '@bufbuild/protobuf'`,
    resolveDir: '.',
  },
  bundle: true,
  format: 'esm',
  write: false,
}).outputFiles
const { create, toBinary, StatusResponseSchema, Verdict } = await import(
  `data:text/javascript;base64,${Buffer.from(bundle.contents).toString('base64')}`
)

const [NODES, SHARDS] = [100, 4096]
const [DOWN, SLOW, DRAINED] = [['n17', 'n58'], 'n42', 'n80']
const range = (length) => Array.from({ length }, (_, index) => index)
const startMs = Date.now()

function node(index) {
  const id = `n${index}`
  const seconds = (Date.now() - startMs) / 1000
  const accepted = 400 * (10 + seconds + Math.sin(seconds / 4))
  const acceptLatency = Object.entries({ 0.002: 0.2, 0.005: 0.7, 0.01: 0.96, 0.05: 1 }).map(
    ([bound, share]) => ({
      secondsMax: Number(bound),
      count: BigInt(Math.floor(share * accepted)),
    }),
  )
  const load = {
    accepted: BigInt(Math.floor(accepted)),
    acceptLatency,
    syncs: BigInt(Math.floor(100 * seconds)),
    syncSeconds: seconds * (id === SLOW ? 24 : 0.1 + (index % 5) / 50),
    sessions: BigInt(19_000 + ((index * 7919) % 3000)),
    diskFreeRatio: id === SLOW ? 0.07 : 0.5 + (index % 7) / 30,
  }
  return {
    id,
    name: `roost-${index}`,
    address: `10.0.${index % 3}.${index}:7400`,
    zone: `zone-${'abc'[index % 3]}`,
    version: index < 70 ? '1.1.0' : '1.0.4',
    state: id === DRAINED ? 2 : 1,
    stopBlocker: 'shard 77 would lose its quorum',
    ...(DOWN.includes(id) ? {} : { ready: true, load }),
  }
}

function shard(id) {
  const hash = Math.imul(id + 1, 0x9e3779b1) >>> 0
  const offsets = [0, 1 + ((hash >>> 8) % 48), 50 + ((hash >>> 16) % 49)]
  const hosts = offsets.map((offset) => `n${(hash + offset) % NODES}`)
  const live = hosts.filter((host) => !DOWN.includes(host))
  const leader = live.length > 1 ? live.find((host) => host !== DRAINED) : ''
  const replicas = hosts.map((node, index) => ({
    node,
    replica: BigInt(index + 1),
    role: node === leader ? 'leader' : live.includes(node) ? 'follower' : 'unreachable',
    lagEntries: node === SLOW && node !== leader ? 18_400n : 0n,
  }))
  return { id, leader, replicas }
}

const shards = [...range(SHARDS), 0xffff_ffff].map(shard)
const leaderless = shards.filter((it) => !it.leader).map((it) => it.id)
const problems = [
  [
    Verdict.UNAVAILABLE,
    'shard_without_leader',
    `shards ${leaderless.join(', ')} have no leader`,
    'roostshardwithoutleader',
    [],
  ],
  [
    Verdict.DEGRADED,
    'node_unreachable',
    'roost-17 and roost-58 do not respond',
    'roostnodedown',
    DOWN,
  ],
  [
    Verdict.DEGRADED,
    'disk_space_low',
    'the disk of roost-42 is 93% full',
    'roostdiskspacelow',
    [SLOW],
  ],
].map(([verdict, code, message, runbook, nodes]) => ({
  verdict,
  code,
  message,
  runbook,
  nodes,
  shards: nodes.length ? [] : leaderless,
}))

/** Returns a gRPC-Web response to `Status`. */
export function statusResponse() {
  const status = create(StatusResponseSchema, {
    verdict: Verdict.UNAVAILABLE,
    problems,
    responder: 'n0',
    nodes: range(NODES).map(node),
    shards,
    moves: [301, 1502, 2903].map((shard) => ({
      shard,
      from: 1n,
      node: 'n99',
      reason: 'rebalancing',
    })),
    queues: { entries: 8_400_000n, bytes: 5_100_000_000n, oldestEntryAgeMs: 900_000_000n },
    backupMs: BigInt(startMs - 11_000_000),
  })
  const frame = (flags, bytes) => {
    const head = Buffer.of(flags, 0, 0, 0, 0)
    head.writeUInt32BE(bytes.length, 1)
    return Buffer.concat([head, bytes])
  }
  const frames = [
    frame(0, toBinary(StatusResponseSchema, status)),
    frame(0x80, Buffer.from('grpc-status: 0')),
  ]
  return { contentType: 'application/grpc-web+proto', body: Buffer.concat(frames) }
}
