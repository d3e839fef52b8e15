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
  #isClosed = false

  constructor(
    private readonly name: string,
    private database: IDBPDatabase,
  ) {}

  async read<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return work(new Rows(await this.#begin('readonly')))
  }

  async write<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    const transaction = await this.#begin('readwrite')
    const rows = new Rows(transaction)
    try {
      const result = await work(rows)
      // A `put` that succeeds may still be undone, for instance if the disk is full. Only `done` counts.
      await Promise.all([...rows.changes, transaction.done])
      return result
    } catch (error) {
      for (const change of rows.changes) change.catch(() => {})
      transaction.done.catch(() => {})
      try {
        transaction.abort()
      } catch {
        // It has ended already.
      }
      throw error
    }
  }

  async erase(): Promise<void> {
    await this.write(async (rows) => {
      for (const table of TABLES) (rows as Rows).clear(table)
    })
  }

  close(): void {
    this.#isClosed = true
    this.database.close()
  }

  async #begin(mode: 'readonly' | 'readwrite'): Promise<Transaction> {
    // By default, Chromium reports a transaction as complete before it is on the disk.
    const begin = () => this.database.transaction(TABLES, mode, { durability: 'strict' })
    try {
      return begin()
    } catch (error) {
      if (this.#isClosed) throw error
      // Safari closes the connections of pages in the background.
      this.database = await connect(this.name)
      return begin()
    }
  }
}

type Transaction = IDBPTransaction<unknown, Table[], 'readonly' | 'readwrite'>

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
