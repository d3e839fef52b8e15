/**
 * The store of a program: one SQLite file, with a table for each table of the store.
 *
 * Only its owner can read the file, and only one process can open it. Deleted rows are overwritten, and the journal is emptied after
 * each transaction, so a deleted message leaves no copy in either file.
 */

import { closeSync, existsSync, openSync } from 'node:fs'
import { DatabaseSync, type StatementSync } from 'node:sqlite'
import { deserialize, serialize } from 'node:v8'
import { KEYS, type Key, type Range, type Store, type Table, type Tables, type Writer } from './core/store.js'

const TABLES = Object.keys(KEYS) as Table[]
const SQLITE_BUSY = 5

/**
 * Opens the database at `path`, and creates it with mode 0600 if it is missing.
 *
 * Throws if another program has it open, or if the file is no such database.
 */
export function openSqlite(path: string): Store {
  // Closing a descriptor would release the locks that this process has on an existing file.
  if (!existsSync(path)) closeSync(openSync(path, 'a', 0o600))
  const database = new DatabaseSync(path)
  try {
    database.exec(`
      PRAGMA locking_mode = EXCLUSIVE; PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = TRUNCATE;
      PRAGMA synchronous = FULL; PRAGMA secure_delete = ON; BEGIN EXCLUSIVE`)
    for (const table of TABLES) {
      const keys = columnsOf(table).join()
      database.exec(`CREATE TABLE IF NOT EXISTS "${table}" (${keys}, row BLOB NOT NULL, PRIMARY KEY (${keys}))`)
    }
    database.exec('COMMIT')
  } catch (cause) {
    database.close()
    const isBusy = (cause as { errcode?: number }).errcode === SQLITE_BUSY
    throw new Error(isBusy ? `${path} is in use by another program` : `cannot open ${path} as a database of Roost`, { cause })
  }
  return new Sqlite(database)
}

class Sqlite implements Store {
  readonly #rows: Rows
  #last: Promise<unknown> = Promise.resolve()
  #pending = 0

  constructor(private readonly database: DatabaseSync) {
    this.#rows = new Rows(database)
  }

  read<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return this.#inTurn(() => work(this.#rows))
  }

  write<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return this.#inTurn(async () => {
      // SQLite blocks the thread. Without this, a series of writes would starve sockets and timers.
      await new Promise(setImmediate)
      this.database.exec('BEGIN')
      try {
        const result = await work(this.#rows)
        this.database.exec('COMMIT')
        return result
      } catch (error) {
        try {
          this.database.exec('ROLLBACK')
        } catch {
          // SQLite has rolled back by itself, for example because the disk is full.
        }
        throw error
      }
    })
  }

  erase(): Promise<void> {
    return this.write(async () => TABLES.forEach((table) => this.database.exec(`DELETE FROM "${table}"`)))
  }

  /** An idle store closes at once, so that the file can be opened again. */
  close(): void {
    if (this.#pending === 0) this.database.close()
    else void this.#inTurn(async () => this.database.close()).catch(console.warn)
  }

  #inTurn<Result>(work: () => Promise<Result>): Promise<Result> {
    this.#pending += 1
    const done = this.#last.then(work).finally(() => (this.#pending -= 1))
    this.#last = done.catch(() => {})
    return done
  }
}

class Rows implements Writer {
  readonly #statements = new Map<string, StatementSync>()

  constructor(private readonly database: DatabaseSync) {}

  async get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined> {
    const found = this.#prepare(`SELECT row FROM "${table}" WHERE ${compare(table, key, '=')}`).get(...partsOf(key))
    return found && deserialize(found.row as Uint8Array)
  }

  async scan<T extends Table>(table: T, { first, last, isBackwards, limit = Infinity }: Range = {}): Promise<Tables[T][]> {
    // As in IndexedDB, a key that is only a prefix sorts before all keys that begin with it.
    const isPrefix = last !== undefined && partsOf(last).length < columnsOf(table).length
    const conditions = [first === undefined ? 'TRUE' : compare(table, first, '>='), last === undefined ? 'TRUE' : compare(table, last, isPrefix ? '<' : '<=')]
    const order = columnsOf(table).map((column) => `${column} ${isBackwards ? 'DESC' : 'ASC'}`)
    const select = this.#prepare(`SELECT row FROM "${table}" WHERE ${conditions.join(' AND ')} ORDER BY ${order.join()} LIMIT ?`)
    const found = select.all(...partsOf(first ?? []), ...partsOf(last ?? []), limit === Infinity ? -1 : limit)
    return found.map(({ row }) => deserialize(row as Uint8Array))
  }

  put<T extends Table>(table: T, row: Tables[T]): void {
    const key = [KEYS[table]].flat().map((field) => (row as unknown as Record<string, string | number>)[field] ?? null)
    this.#prepare(`REPLACE INTO "${table}" VALUES (${'?, '.repeat(key.length)}?)`).run(...key, serialize(row))
  }

  delete(table: Table, key: Key): void {
    this.#prepare(`DELETE FROM "${table}" WHERE ${compare(table, key, '=')}`).run(...partsOf(key))
  }

  #prepare(sql: string): StatementSync {
    const statement = this.#statements.get(sql) ?? this.database.prepare(sql)
    this.#statements.set(sql, statement)
    return statement
  }
}

const columnsOf = (table: Table): string[] => [KEYS[table]].flat().map((field) => `"${field}"`)

const partsOf = (key: Key): (string | number)[] => [key].flat()

/** Returns SQL that compares the leading key columns with the parts of `key`. */
function compare(table: Table, key: Key, operator: string): string {
  const columns = columnsOf(table).slice(0, partsOf(key).length)
  return `(${columns.join()}) ${operator} (${columns.map(() => '?').join()})`
}
