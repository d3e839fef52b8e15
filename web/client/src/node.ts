/** Roost in a program. It needs Node.js 22.13 or later. */

import { type Options, Roost } from './client.js'
import { soleOwner } from './owner.js'
import { openSqlite } from './sqlite.js'

export * from './client.js'
export { openSqlite }
export { textOf } from './core/body.js'
export { isGroup, isService, ROOST_CHAT, type Message } from './core/store.js'
export { NotSentYet, SignedOut } from './core/outbox.js'
export { Code } from './gen/roost/v1/messaging_pb.js'

/** Opens the device whose data is in the SQLite file `path`. Throws if another program has it open. */
export async function open(path: string, nodes: string[], options: Partial<Options> = {}): Promise<Roost> {
  return Roost.open({ owner: soleOwner, store: openSqlite(path), nodes, ...options })
}
