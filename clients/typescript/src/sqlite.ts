/**
 * The SQLite store, for Node.js: one file, with one SQL table per store table.
 *
 * Only the file's owner can read it, and only one process can open it. Deleted rows are overwritten
 * and the journal is truncated after each transaction, so a deleted message does not remain in the
 * database or the journal.
 */

import { closeSync, existsSync, openSync } from 'node:fs'
import { DatabaseSync, type StatementSync } from 'node:sqlite'
import { deserialize, serialize } from 'node:v8'
import { StorageError } from './core/errors.js'
import {
  INDEXES,
  type Index,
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
const SQLITE_BUSY = 5

/**
 * Opens the database at `path`, creating it with mode 0600 if it does not exist.
 *
 * @throws `StorageError` if another process has the file open, or if the file is not a Roost
 *   database.
 */
export function openSqlite(path: string): Store {
  // Only touch the file if it is new: closing any descriptor of an existing file would release this
  // process's locks on it.
  let database: DatabaseSync | undefined
  try {
    if (!existsSync(path)) closeSync(openSync(path, 'a', 0o600))
    database = new DatabaseSync(path)
    database.exec(`
      PRAGMA locking_mode = EXCLUSIVE; PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = TRUNCATE;
      PRAGMA synchronous = FULL; PRAGMA secure_delete = ON; BEGIN EXCLUSIVE`)
    for (const table of TABLES) {
      const columns = `${allFields(table).map(quote).join()}, row BLOB NOT NULL`
      const key = keyColumns(table).join()
      database.exec(`CREATE TABLE IF NOT EXISTS "${table}" (${columns}, PRIMARY KEY (${key}))`)
    }
    for (const [index, { table }] of Object.entries(INDEXES)) {
      const key = keyColumns(table, index as Index)
      database.exec(
        `CREATE INDEX IF NOT EXISTS "${index}" ON "${table}" (${key.join()}) WHERE ${areSet(key)}`,
      )
    }
    database.exec('COMMIT')
  } catch (cause) {
    database?.close()
    const isBusy = (cause as { errcode?: number }).errcode === SQLITE_BUSY
    throw new StorageError(
      isBusy ? `${path} is in use by another process` : `cannot open ${path} as a Roost database`,
      cause,
    )
  }
  return new SqliteStore(database)
}

class SqliteStore implements Store {
  readonly #tx: SqliteTransaction
  #queue: Promise<unknown> = Promise.resolve()
  #pendingCount = 0

  constructor(private readonly database: DatabaseSync) {
    this.#tx = new SqliteTransaction(database)
  }

  read<Result>(fn: (tx: WriteTransaction) => Promise<Result>): Promise<Result> {
    return this.#serialize(() => fn(this.#tx))
  }

  write<Result>(fn: (tx: WriteTransaction) => Promise<Result>): Promise<Result> {
    return this.#serialize(async () => {
      // Yield to the event loop first. SQLite calls block the thread, so a series of writes would
      // otherwise starve sockets and timers.
      await new Promise(setImmediate)
      this.database.exec('BEGIN')
      try {
        const result = await fn(this.#tx)
        this.database.exec('COMMIT')
        return result
      } catch (error) {
        try {
          this.database.exec('ROLLBACK')
        } catch {
          // SQLite has already rolled back, for example because the disk is full.
        }
        throw error
      }
    })
  }

  clear(metadata: MetadataRow[] = []): Promise<void> {
    return this.write(async (tx) => {
      for (const table of TABLES) this.database.exec(`DELETE FROM "${table}"`)
      for (const row of metadata) tx.put('metadata', row)
    })
  }

  /**
   * Closes the store after pending transactions finish. An idle store closes synchronously, so that
   * the file can be reopened right away.
   */
  close(): void {
    if (this.#pendingCount === 0) this.database.close()
    else void this.#serialize(async () => this.database.close()).catch(console.warn)
  }

  #serialize<Result>(fn: () => Promise<Result>): Promise<Result> {
    this.#pendingCount += 1
    const result = this.#queue.then(fn).finally(() => (this.#pendingCount -= 1))
    this.#queue = result.catch(() => {})
    return result
  }
}

class SqliteTransaction implements WriteTransaction {
  readonly #statements = new Map<string, StatementSync>()

  constructor(private readonly database: DatabaseSync) {}

  async get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined> {
    const result = this.#prepare(
      `SELECT row FROM "${table}" WHERE ${compare(keyColumns(table), key, '=')}`,
    ).get(...keyParts(key))
    // Without its account, the store would let another user sign in next to these chats.
    if (table === 'metadata') return result && deserialize(result.row as Uint8Array)
    return result && decode<Tables[T]>(result.row)[0]
  }

  async scan<T extends Table>(table: T, range: KeyRange = {}): Promise<Tables[T][]> {
    const { index, first, last, reverse, limit = Infinity } = range
    const orderBy = keyColumns(table, index).map(
      (column) => `${column} ${reverse ? 'DESC' : 'ASC'}`,
    )
    const select = this.#prepare(
      `SELECT row ${from(table, range)} ORDER BY ${orderBy.join()} LIMIT ?`,
    )
    if (limit <= 0) return []
    // An undecodable row is skipped. It must not count, or callers would take it for the end.
    for (let count = limit; ;) {
      const rows = select.all(
        ...keyParts(first ?? []),
        ...keyParts(last ?? []),
        count === Infinity ? -1 : count,
      )
      const decoded = rows.flatMap(({ row }) => decode<Tables[T]>(row))
      if (rows.length < count || decoded.length >= limit) return decoded.slice(0, limit)
      count *= 2
    }
  }

  async count(table: Table, range: KeyRange): Promise<number> {
    const select = this.#prepare(`SELECT count(*) AS count ${from(table, range)}`)
    return Number(select.get(...keyParts(range.first ?? []), ...keyParts(range.last ?? []))?.count)
  }

  put<T extends Table>(table: T, row: Tables[T]): void {
    const follow = (value: unknown, name: string): unknown => Object(value)[name]
    const key = allFields(table).map(
      (field) => (field.split('.').reduce(follow, row) ?? null) as string | number | null,
    )
    this.#prepare(`REPLACE INTO "${table}" VALUES (${'?, '.repeat(key.length)}?)`).run(
      ...key,
      serialize(row),
    )
  }

  delete(table: Table, key: Key): void {
    this.#prepare(`DELETE FROM "${table}" WHERE ${compare(keyColumns(table), key, '=')}`).run(
      ...keyParts(key),
    )
  }

  #prepare(sql: string): StatementSync {
    const statement = this.#statements.get(sql) ?? this.database.prepare(sql)
    this.#statements.set(sql, statement)
    return statement
  }
}

/** Returns a list with the decoded row, or an empty one if the row is damaged. */
function decode<Row>(bytes: unknown): Row[] {
  try {
    return [deserialize(bytes as Uint8Array)]
  } catch {
    return []
  }
}

const quote = (field: string): string => `"${field}"`

/** Returns the fields of a table's primary key and indexes, each of which has a column. */
function allFields(table: Table): string[] {
  const indexes = Object.values(INDEXES).filter((index) => index.table === table)
  return [...new Set([PRIMARY_KEYS[table], ...indexes.map(({ fields }) => fields)].flat())]
}

const keyColumns = (table: Table, index?: Index): string[] =>
  [index ? INDEXES[index].fields : PRIMARY_KEYS[table]].flat().map(quote)

const keyParts = (key: Key): (string | number)[] => [key].flat()

const areSet = (columns: string[]): string =>
  columns.map((column) => `${column} IS NOT NULL`).join(' AND ')

/** Returns SQL that selects a range. Its parameters are the parts of the first and the last key. */
function from(table: Table, { index, first, last }: KeyRange): string {
  const columns = keyColumns(table, index)
  // As in IndexedDB, a key that is only a prefix sorts before all keys that begin with it.
  const isPrefix = last !== undefined && keyParts(last).length < columns.length
  const conditions = [
    index ? areSet(columns) : 'TRUE',
    first === undefined ? 'TRUE' : compare(columns, first, '>='),
    last === undefined ? 'TRUE' : compare(columns, last, isPrefix ? '<' : '<='),
  ]
  return `FROM "${table}" ${index ? `INDEXED BY "${index}"` : ''} WHERE ${conditions.join(' AND ')}`
}

/** Returns SQL that compares the leading key columns with the parts of `key`. */
function compare(keyColumns: string[], key: Key, operator: string): string {
  const columns = keyColumns.slice(0, keyParts(key).length)
  return `(${columns.join()}) ${operator} (${columns.map(() => '?').join()})`
}
