/** The IndexedDB store, for browsers. */

import { type IDBPDatabase, type IDBPTransaction, openDB } from 'idb'
import {
  INDEXES,
  type Key,
  type KeyRange,
  type MetadataRow,
  PRIMARY_KEYS,
  type Store,
  type Table,
  type Tables,
  type WriteTransaction,
} from './core/store.js'

const TABLES = Object.keys(PRIMARY_KEYS) as Table[]

/** Opens the database `name`, creating it if necessary. Rejects if IndexedDB is unavailable. */
export async function openIndexedDb(name = 'roost'): Promise<Store> {
  return new IndexedDbStore(name, await connect(name))
}

async function connect(name: string): Promise<IDBPDatabase> {
  const database = await openDB(name, 7, {
    upgrade(database, _from, _to, transaction) {
      for (const table of TABLES.filter((table) => !database.objectStoreNames.contains(table))) {
        const key = PRIMARY_KEYS[table]
        database.createObjectStore(table, { keyPath: typeof key === 'string' ? key : [...key] })
      }
      for (const [index, { table, fields }] of Object.entries(INDEXES)) {
        const objectStore = transaction.objectStore(table)
        if (!objectStore.indexNames.contains(index)) objectStore.createIndex(index, [...fields])
      }
    },
    // Another tab needs to upgrade the schema.
    blocking: () => database.close(),
  })
  return database
}

class IndexedDbStore implements Store {
  readonly #closed = new AbortController()
  readonly #activeTransactions = new Set<Transaction>()
  /** Set while the page is frozen or in the back/forward cache. Resolves when it runs again. */
  #suspension?: Promise<unknown>

  constructor(
    private readonly name: string,
    private database: IDBPDatabase,
  ) {
    const { signal } = this.#closed
    globalThis.addEventListener?.(
      'pagehide',
      ({ persisted }) => persisted && this.#suspendUntil(globalThis, 'pageshow'),
      { signal },
    )
    globalThis.document?.addEventListener('freeze', () => this.#suspendUntil(document, 'resume'), {
      signal,
    })
  }

  async read<Result>(fn: (tx: WriteTransaction) => Promise<Result>): Promise<Result> {
    return this.#run('readonly', (transaction) => fn(new IndexedDbTransaction(transaction)))
  }

  async write<Result>(fn: (tx: WriteTransaction) => Promise<Result>): Promise<Result> {
    return this.#run('readwrite', async (transaction) => {
      const tx = new IndexedDbTransaction(transaction)
      try {
        const result = await fn(tx)
        // A successful `put` can still be rolled back, for example if the disk is full. Only `done`
        // confirms the commit.
        await Promise.all([...tx.pendingWrites, transaction.done])
        return result
      } catch (error) {
        for (const write of tx.pendingWrites) write.catch(() => {})
        abort(transaction)
        throw error
      }
    })
  }

  async clear(metadata: MetadataRow[] = []): Promise<void> {
    await this.write(async (tx) => {
      for (const table of TABLES) (tx as IndexedDbTransaction).clear(table)
      for (const row of metadata) tx.put('metadata', row)
    })
  }

  close(): void {
    this.#closed.abort()
    this.database.close()
  }

  /**
   * Aborts running transactions when the page stops running, and starts none until `event`. The
   * browser would keep them open, which blocks the database for all other pages.
   */
  #suspendUntil(target: EventTarget, event: string): void {
    this.#suspension ??= new Promise((resolve) =>
      target.addEventListener(event, resolve, { once: true }),
    ).then(() => (this.#suspension = undefined))
    for (const transaction of this.#activeTransactions)
      if (abort(transaction)) this.#activeTransactions.delete(transaction)
  }

  /**
   * Runs `fn` in a transaction. If `#suspendUntil` aborts the transaction, `fn` is run again when
   * the page resumes.
   */
  async #run<Result>(
    mode: 'readonly' | 'readwrite',
    fn: (transaction: Transaction) => Promise<Result>,
  ): Promise<Result> {
    for (;;) {
      if (this.#suspension) await this.#suspension
      const transaction = await this.#begin(mode)
      this.#activeTransactions.add(transaction)
      try {
        return await fn(transaction)
      } catch (error) {
        if (this.#activeTransactions.has(transaction)) throw error
      } finally {
        this.#activeTransactions.delete(transaction)
      }
    }
  }

  async #begin(mode: 'readonly' | 'readwrite'): Promise<Transaction> {
    // By default, Chromium reports a transaction as complete before it reaches the disk.
    const begin = () => this.database.transaction(TABLES, mode, { durability: 'strict' })
    try {
      return begin()
    } catch (error) {
      if (this.#closed.signal.aborted) throw error
      // Safari closes the database connections of background pages.
      this.database = await connect(this.name)
      return begin()
    }
  }
}

type Transaction = IDBPTransaction<unknown, Table[], 'readonly' | 'readwrite'>

/** Aborts a transaction. Returns false if it has already finished. */
function abort(transaction: Transaction): boolean {
  transaction.done.catch(() => {})
  try {
    transaction.abort()
    return true
  } catch {
    return false
  }
}

class IndexedDbTransaction implements WriteTransaction {
  readonly pendingWrites: Promise<unknown>[] = []

  constructor(private readonly transaction: Transaction) {}

  async get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined> {
    return this.transaction.objectStore(table).get(key)
  }

  async scan<T extends Table>(table: T, range: KeyRange = {}): Promise<Tables[T][]> {
    const { reverse, limit = Infinity } = range
    const [source, keys] = [this.#source(table, range), toKeyRange(range)]
    // To `getAll`, a count of 0 means no limit.
    if (limit <= 0) return []
    if (!reverse) return source.getAll(keys, limit < 2 ** 32 ? limit : undefined)
    const rows: Tables[T][] = []
    let cursor = await source.openCursor(keys, 'prev')
    while (cursor && rows.push(cursor.value) < limit) cursor = await cursor.continue()
    return rows
  }

  async count(table: Table, range: KeyRange): Promise<number> {
    return this.#source(table, range).count(toKeyRange(range))
  }

  put<T extends Table>(table: T, row: Tables[T]): void {
    this.#mutate(table, (objectStore) => objectStore.put(row))
  }

  delete(table: Table, key: Key): void {
    this.#mutate(table, (objectStore) => objectStore.delete(key))
  }

  clear(table: Table): void {
    this.#mutate(table, (objectStore) => objectStore.clear())
  }

  #source(table: Table, { index }: KeyRange) {
    const objectStore = this.transaction.objectStore(table)
    return index ? objectStore.index(index) : objectStore
  }

  #mutate(table: Table, change: (objectStore: WritableObjectStore) => Promise<unknown>): void {
    this.pendingWrites.push(
      change(this.transaction.objectStore(table) as unknown as WritableObjectStore),
    )
  }
}

function toKeyRange({ first, last }: KeyRange): IDBKeyRange | null {
  if (first === undefined) return last === undefined ? null : IDBKeyRange.upperBound(last)
  return last === undefined ? IDBKeyRange.lowerBound(first) : IDBKeyRange.bound(first, last)
}

interface WritableObjectStore {
  put(row: unknown): Promise<unknown>
  delete(key: Key): Promise<unknown>
  clear(): Promise<unknown>
}
