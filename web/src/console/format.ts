/** Formats numbers and times for the console, which is in English like the runbook. */

const META_SHARD = 0xffff_ffff

export const shardName = (id: number): string => (id === META_SHARD ? 'meta' : String(id))

export const count = (value: number | bigint): string => value.toLocaleString('en')

export const plural = (value: number | bigint, noun: string): string =>
  `${count(value)} ${noun}${Number(value) === 1 ? '' : 's'}`

export const compact = new Intl.NumberFormat('en', {
  notation: 'compact',
  maximumSignificantDigits: 3,
}).format

export function bytes(value: bigint): string {
  const power = Math.min(Math.floor(Math.log10(Number(value) || 1) / 3), 4)
  return `${compact(Number(value) / 1000 ** power)} ${['B', 'kB', 'MB', 'GB', 'TB'][power]}`
}

export function duration(ms: number): string {
  const seconds = Math.max(0, ms / 1000)
  if (seconds < 120) return `${Math.round(seconds)} s`
  if (seconds < 7_200) return `${Math.round(seconds / 60)} min`
  if (seconds < 172_800) return `${Math.round(seconds / 3_600)} h`
  return `${Math.round(seconds / 86_400)} days`
}

export const clock = (ms: number): string => new Date(ms).toLocaleTimeString('en-GB')
