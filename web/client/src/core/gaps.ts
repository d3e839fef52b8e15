/**
 * Whether entries are missing that this device should have got.
 *
 * Most holes in the queue are harmless. With several devices, each message and read mark of this device leaves an echo in the queue
 * for the others. The server deletes an echo when the others have it, and then cannot tell its hole from that of an expired
 * message. So the device counts the echoes that it has caused, and only more holes than echoes are a gap.
 */

import type { Entries, Welcome } from '../gen/roost/v1/messaging_pb.js'
import { type Cursor, fromWire } from './session.js'
import { type Echoes, keep, type Reader, value, type Writer } from './store.js'

/** An echo is in the queue by then. One that has not come is forgotten, so that it hides no later gap. */
const ECHO_WITHIN_MS = 10 * 60 * 1000

/** A session has begun. From the second one on, the device has a cursor, also if no entry has come yet. */
export async function opened(rows: Writer, { cursor, serverTimeMs }: Welcome): Promise<void> {
  if ((await value(rows, 'sinceMs')) === undefined) keep(rows, 'sinceMs', Number(serverTimeMs))
  else if (cursor && !(await value(rows, 'cursor'))) keep(rows, 'cursor', fromWire(cursor))
}

/** To be stored before messages or read marks are sent. */
export async function expectEchoes(rows: Writer, count: number, nowMs: number): Promise<void> {
  const echoes = await echoesOf(rows)
  keep(rows, 'echoes', { ...echoes, count: echoes.count + count, atMs: nowMs })
}

/** The account has, or had, another device. */
export async function noteOtherDevice(rows: Writer): Promise<void> {
  const echoes = await echoesOf(rows)
  if (!echoes.hasOthers) keep(rows, 'echoes', { ...echoes, hasOthers: true })
}

/** Whether a frame that moves the cursor from `before` to `last` has a gap. */
export async function hasGap(rows: Writer, frame: Entries, before: Cursor | undefined, last: number, nowMs: number): Promise<boolean> {
  const echoes = await echoesOf(rows)
  const from = before?.seq ?? 0
  const entries = frame.entries.filter(({ seq }) => seq > from)
  const own = frame.own.reduce((sum, range) => sum + Math.max(0, Number(range.last) - Math.max(from, Number(range.first) - 1)), 0)
  const holes = last - from - entries.length - own
  const hasOthers = echoes.hasOthers || own > 0
  const left = echoes.count - own
  const count = nowMs - echoes.atMs > ECHO_WITHIN_MS ? 0 : Math.max(0, left - (before ? holes : 0))
  keep(rows, 'echoes', { ...echoes, hasOthers, count })
  // A new device may begin with the queue of the devices that it replaces, and with their holes.
  const isInherited = !before || (entries[0]?.envelope?.sentAtMs ?? Infinity) < ((await value(rows, 'sinceMs')) ?? 0)
  return !isInherited && holes > (hasOthers ? Math.max(0, left) : 0)
}

async function echoesOf(rows: Reader): Promise<Echoes> {
  return (await value(rows, 'echoes')) ?? { count: 0, atMs: 0, hasOthers: false }
}
