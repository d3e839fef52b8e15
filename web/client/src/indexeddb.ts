/** The store of a browser. */

import { type IDBPDatabase, type IDBPTransaction, openDB } from 'idb'
import { KEYS, type Key, type Range, type Store, type Table, type Tables, type Writer } from './core/store.js'

const TABLES = Object.keys(KEYS) as Table[]

/** Opens the database `name`. */
export async function openIndexedDb(name = 'roost'): Promise<Store> {
  return new IndexedDb(name, await connect(name))
}

async function connect(name: string): Promise<IDBPDatabase> {
  const database = await openDB(name, 4, {
    upgrade(database) {
      for (const table of TABLES.filter((table) => !database.objectStoreNames.contains(table))) {
        const key = KEYS[table]
        database.createObjectStore(table, { keyPath: typeof key === 'string' ? key : [...key] })
      }
    },
    // Another page needs a newer version.
    blocking: () => database.close(),
  })
  return database
}

class IndexedDb implements Store {
  readonly #closed = new AbortController()
  readonly #running = new Set<Transaction>()
  /** Set while the page is in the back/forward cache. Resolves when the page is shown again. */
  #suspension?: Promise<unknown>

  constructor(
    private readonly name: string,
    private database: IDBPDatabase,
  ) {
    globalThis.addEventListener?.('pagehide', ({ persisted }) => persisted && this.#suspend(), { signal: this.#closed.signal })
  }

  async read<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return this.#run('readonly', (transaction) => work(new Rows(transaction)))
  }

  async write<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return this.#run('readwrite', async (transaction) => {
      const rows = new Rows(transaction)
      try {
        const result = await work(rows)
        // A `put` that succeeds may still be undone, for instance if the disk is full. Only `done` counts.
        await Promise.all([...rows.changes, transaction.done])
        return result
      } catch (error) {
        for (const change of rows.changes) change.catch(() => {})
        abort(transaction)
        throw error
      }
    })
  }

  async erase(): Promise<void> {
    await this.write(async (rows) => {
      for (const table of TABLES) (rows as Rows).clear(table)
    })
  }

  close(): void {
    this.#closed.abort()
    this.database.close()
  }

  /** WebKit keeps the transactions of a cached page open, which blocks the database for all other pages. */
  #suspend(): void {
    this.#suspension = new Promise((resolve) => addEventListener('pageshow', resolve, { once: true })).then(() => (this.#suspension = undefined))
    for (const transaction of this.#running) if (abort(transaction)) this.#running.delete(transaction)
  }

  /** Runs `work` in a transaction. If a suspension aborts it, it runs again when the page is back. */
  async #run<Result>(mode: 'readonly' | 'readwrite', work: (transaction: Transaction) => Promise<Result>): Promise<Result> {
    for (;;) {
      if (this.#suspension) await this.#suspension
      const transaction = await this.#begin(mode)
      this.#running.add(transaction)
      try {
        return await work(transaction)
      } catch (error) {
        if (this.#running.has(transaction)) throw error
      } finally {
        this.#running.delete(transaction)
      }
    }
  }

  async #begin(mode: 'readonly' | 'readwrite'): Promise<Transaction> {
    // By default, Chromium reports a transaction as complete before it is on the disk.
    const begin = () => this.database.transaction(TABLES, mode, { durability: 'strict' })
    try {
      return begin()
    } catch (error) {
      if (this.#closed.signal.aborted) throw error
      // Safari closes the connections of pages in the background.
      this.database = await connect(this.name)
      return begin()
    }
  }
}

type Transaction = IDBPTransaction<unknown, Table[], 'readonly' | 'readwrite'>

/** Returns false if the transaction has ended already. */
function abort(transaction: Transaction): boolean {
  transaction.done.catch(() => {})
  try {
    transaction.abort()
    return true
  } catch {
    return false
  }
}

class Rows implements Writer {
  readonly changes: Promise<unknown>[] = []

  constructor(private readonly transaction: Transaction) {}

  async get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined> {
    return this.transaction.objectStore(table).get(key)
  }

  async scan<T extends Table>(table: T, range: Range = {}): Promise<Tables[T][]> {
    const { first, last, isBackwards, limit } = range
    const keys =
      first !== undefined && last !== undefined
        ? IDBKeyRange.bound(first, last)
        : first !== undefined
          ? IDBKeyRange.lowerBound(first)
          : last !== undefined
            ? IDBKeyRange.upperBound(last)
            : null
    const rows = this.transaction.objectStore(table)
    if (!isBackwards) return rows.getAll(keys, limit)
    const found: Tables[T][] = []
    let cursor = await rows.openCursor(keys, 'prev')
    while (cursor && found.length < (limit ?? Infinity)) {
      found.push(cursor.value)
      cursor = await cursor.continue()
    }
    return found
  }

  put<T extends Table>(table: T, row: Tables[T]): void {
    this.#change(table, (rows) => rows.put(row))
  }

  delete(table: Table, key: Key): void {
    this.#change(table, (rows) => rows.delete(key))
  }

  clear(table: Table): void {
    this.#change(table, (rows) => rows.clear())
  }

  #change(table: Table, change: (rows: IDBObjectStoreFull) => Promise<unknown>): void {
    this.changes.push(change(this.transaction.objectStore(table) as unknown as IDBObjectStoreFull))
  }
}

interface IDBObjectStoreFull {
  put(row: unknown): Promise<unknown>
  delete(key: Key): Promise<unknown>
  clear(): Promise<unknown>
}
