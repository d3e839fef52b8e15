/** Polls the cluster status, and derives the charts' samples from consecutive responses. */

import { useEffect, useState } from 'react'
import { admin } from './api'
import type { StatusResponse } from './gen/roost/admin/v1/admin_pb'

const INTERVAL_MIN_MS = 1_000
const INTERVAL_MAX_MS = 10_000
/** Time by which a response may be overdue before the last one counts as stale. */
const OVERDUE_MAX_MS = 6_000
/** Time span of the charts. With the minimum interval, it bounds the number of samples. */
export const HISTORY_MS = 300_000
/** Latency percentiles cover this time span, so that an idle cluster has some. */
const LATENCY_WINDOW_MS = 6_000

/** One point of the charts. A missing value is a gap. */
export interface Sample {
  atMs: number
  acceptedPerSecond?: number
  rejectedPerSecond?: number
  p50Ms?: number
  p99Ms?: number
  /** Missing while a shard has no leader to report its queues. */
  queued?: number
  /** Mean duration of a disk sync since the previous sample, by node id. */
  syncMs?: Map<string, number>
  /** Messages since the previous sample, as cumulative counts by upper bound in seconds. */
  latencies?: Map<number, number>
}

export interface Poll {
  /** The last response, which may be stale. */
  last?: { status: StatusResponse; atMs: number }
  /** Set if the last call failed. */
  error?: unknown
  isCurrent: boolean
  samples: Sample[]
}

export function useStatus(): Poll {
  const [poll, setPoll] = useState<Poll>({ isCurrent: false, samples: [] })
  const [expiresAtMs, setExpiresAtMs] = useState(0)
  useEffect(
    () =>
      repeat(async () => {
        const startMs = Date.now()
        const result = await admin.status({}).then(
          (status) => ({ status, error: undefined }),
          (error: unknown) => ({ status: undefined, error }),
        )
        const atMs = Date.now()
        setPoll((previous) => record(previous, result, atMs))
        // Each call queries every node, so back off if the cluster is slow or large.
        const costMs = Math.max(atMs - startMs, result.status?.shards.length ?? 0)
        const delayMs = Math.min(Math.max(costMs, INTERVAL_MIN_MS), INTERVAL_MAX_MS)
        setExpiresAtMs(atMs + delayMs + OVERDUE_MAX_MS)
        return delayMs
      }),
    [],
  )
  useEffect(() => {
    // Compare wall-clock times, because timers stand still while the computer sleeps.
    const timer = setInterval(() => {
      if (Date.now() > expiresAtMs) setPoll((it) => ({ ...it, isCurrent: false }))
    }, INTERVAL_MIN_MS)
    return () => clearInterval(timer)
  }, [expiresAtMs])
  return poll
}

/**
 * Runs `step` again after the number of milliseconds that it returns, until it returns nothing or
 * the returned function is called.
 */
export function repeat(step: () => Promise<number | undefined>): () => void {
  let isStopped = false
  const run = async (): Promise<void> => {
    const delayMs = isStopped ? undefined : await step()
    if (delayMs !== undefined) setTimeout(run, delayMs)
  }
  void run()
  return () => {
    isStopped = true
  }
}

function record(
  previous: Poll,
  { status, error }: { status?: StatusResponse; error: unknown },
  atMs: number,
): Poll {
  const samples = previous.samples.filter((sample) => sample.atMs > atMs - HISTORY_MS)
  if (!status) return { ...previous, error, isCurrent: false, samples: [...samples, { atMs }] }
  const sample = previous.last && !previous.error ? rates(previous.last, status, atMs) : { atMs }
  samples.push(sample)
  const recent = samples.filter((sample) => sample.atMs > atMs - LATENCY_WINDOW_MS)
  sample.p50Ms = percentileMs(recent, 0.5)
  sample.p99Ms = percentileMs(recent, 0.99)
  if (status.shards.every((shard) => shard.leader))
    sample.queued = Number(status.queues?.entries ?? 0)
  return { last: { status, atMs }, isCurrent: true, samples }
}

/** Sums the counters' increases over the nodes that are in both responses and did not restart. */
function rates(last: NonNullable<Poll['last']>, status: StatusResponse, atMs: number): Sample {
  const oldLoads = new Map(last.status.nodes.map((node) => [node.id, node.load]))
  const latencies = new Map<number, number>()
  const syncMs = new Map<string, number>()
  let [accepted, rejected] = [0, 0]
  for (const { id, load } of status.nodes) {
    const old = oldLoads.get(id)
    if (!load || !old || load.syncs < old.syncs || load.accepted < old.accepted) continue
    accepted += Number(load.accepted - old.accepted)
    rejected += Math.max(0, Number(load.rejected - old.rejected))
    const syncs = Number(load.syncs - old.syncs)
    if (syncs > 0) syncMs.set(id, (1000 * (load.syncSeconds - old.syncSeconds)) / syncs)
    for (const [index, { secondsMax, count }] of load.acceptLatency.entries()) {
      const increase = Number(count - (old.acceptLatency[index]?.count ?? 0n))
      latencies.set(secondsMax, (latencies.get(secondsMax) ?? 0) + increase)
    }
  }
  latencies.set(Infinity, accepted)
  const seconds = (atMs - last.atMs) / 1000
  const [acceptedPerSecond, rejectedPerSecond] = [accepted / seconds, rejected / seconds]
  return { atMs, acceptedPerSecond, rejectedPerSecond, latencies, syncMs }
}

/** Interpolates within a bucket, and stops at the last finite bound, as Prometheus does. */
function percentileMs(samples: Sample[], fraction: number): number | undefined {
  const countUpTo = (bound: number): number =>
    samples.reduce((sum, { latencies }) => sum + (latencies?.get(bound) ?? 0), 0)
  const bounds = [...(samples.at(-1)?.latencies?.keys() ?? [])].filter(Number.isFinite)
  const rank = fraction * countUpTo(Infinity)
  if (rank === 0 || bounds.length === 0) return undefined
  let lower = { bound: 0, count: 0 }
  for (const bound of bounds) {
    const count = countUpTo(bound)
    const share = (rank - lower.count) / (count - lower.count)
    if (count >= rank) return 1000 * (lower.bound + share * (bound - lower.bound))
    lower = { bound, count }
  }
  return 1000 * lower.bound
}
