/** Roost in a program. It needs Node.js 22, or a `connect` that opens WebSockets. */

import { type Options, Roost } from './client.js'
import { openLog } from './log.js'
import { soleOwner } from './owner.js'

export * from './client.js'
export { openLog } from './log.js'
export { textOf } from './core/body.js'
export { isGroup, ROOST_CHAT, type Message } from './core/store.js'
export { Code } from './gen/roost/v1/messaging_pb.js'

/** Opens the device whose data is in the file `path`. Only one program at a time may use it. */
export async function open(path: string, nodes: string[], options: Partial<Options> = {}): Promise<Roost> {
  return Roost.open({ owner: soleOwner, store: await openLog(path), nodes, ...options })
}
