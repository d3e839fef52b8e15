/** Upgrades the rows that an earlier version of the SDK has stored. */

import { StorageError } from './errors.js'
import { getMetadata, type Store, setMetadata, type WriteTransaction } from './store.js'

type Migration = (tx: WriteTransaction) => Promise<void>

/** The steps from the first released format to the current one. Never edit a released step. */
export const MIGRATIONS: Migration[] = []

/**
 * Runs the missing steps in one transaction. A store that is up to date is only read, so it opens
 * even if the disk is full.
 *
 * @throws `StorageError` if a newer SDK has written the store.
 */
export async function migrate(store: Store, steps = MIGRATIONS): Promise<void> {
  const version = (await store.read((tx) => getMetadata(tx, 'version'))) ?? steps.length
  if (version > steps.length) throw new StorageError('the store was written by a newer SDK')
  if (version === steps.length) return
  await store.write(async (tx) => {
    // Another tab may have been faster.
    for (const step of steps.slice((await getMetadata(tx, 'version')) ?? steps.length))
      await step(tx)
    setMetadata(tx, 'version', steps.length)
  })
}
