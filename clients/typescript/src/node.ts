/** Node.js entry point of the Roost SDK. Requires Node.js 26 or later. */

import { readFile } from 'node:fs/promises'
import { Roost, type RoostOptions } from './client.js'
import { openSqlite } from './sqlite.js'
import { singleProcessElection } from './tab_leader.js'

export * from './client.js'
export { openSqlite }

/**
 * Opens the client whose data is in the SQLite file at `path`.
 *
 * @param nodes Base URLs of the cluster's nodes.
 * @throws `StorageError` if another process has the file open, or if the file is not a Roost
 *   database.
 * @example const roost = await open('bot.db', ['http://127.0.0.1:7701'])
 */
export async function open(
  path: string,
  nodes: string[],
  options: Partial<RoostOptions> = {},
): Promise<Roost> {
  return Roost.open({
    leaderElection: singleProcessElection,
    store: openSqlite(path),
    nodes,
    loadEncryption: () => readFile(new URL('./encryption.wasm', import.meta.url)),
    ...options,
  })
}
