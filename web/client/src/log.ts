/**
 * The store of a program: all rows in memory, and a log file with one record for each transaction.
 *
 * A record is the length and CRC-32 of its changes, the CRC-32 of these two, and the changes. It is synced before the transaction
 * ends. A record that a crash has cut off is removed at the next start; one that is damaged in the middle of the file is an error.
 * Files of messages are in memory, too: a program that is done with one calls `Roost.remove` for its message.
 */

import { open, readFile, rename, rm } from 'node:fs/promises'
import { dirname } from 'node:path'
import { deserialize, serialize } from 'node:v8'
import { crc32 } from 'node:zlib'
import { type FileContent, KEYS, type Key, type Range, type Store, type Table, type Tables, type Writer } from './core/store.js'

const TABLES = Object.keys(KEYS) as Table[]
const HEAD_BYTES = 12
/** The file is written anew at the start if it has this many times more changes than rows. */
const CHANGES_PER_ROW_MAX = 4

/** A row that was put, or the key of one that was deleted. */
type Change = { table: Table; key: Key; row?: unknown }

export async function openLog(path: string): Promise<Store> {
  const tables = new Map(TABLES.map((table) => [table, new Rows()]))
  const { changes, end } = await load(path)
  for (const change of changes) apply(tables, change)
  const rows = [...tables].flatMap(([table, rows]) => rows.all().map(([key, row]) => ({ table, key, row })))
  const isWasteful = changes.length > CHANGES_PER_ROW_MAX * (rows.length + 100)
  if (isWasteful) await rewrite(path, rows)
  const file = await openSynced(path)
  if (!isWasteful) await file.truncate(end)
  return new Log(path, tables, file)
}

class Log implements Store {
  #last: Promise<unknown> = Promise.resolve()

  constructor(
    private readonly path: string,
    private readonly tables: Map<Table, Rows>,
    private file: Awaited<ReturnType<typeof open>>,
  ) {}

  async read<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return this.#inTurn(() => work(new Transaction(this.tables)))
  }

  async write<Result>(work: (rows: Writer) => Promise<Result>): Promise<Result> {
    return this.#inTurn(async () => {
      const transaction = new Transaction(this.tables)
      const result = await work(transaction)
      const changes = transaction.changes()
      if (changes.length === 0) return result
      const { size } = await this.file.stat()
      try {
        await this.file.appendFile(record(await flat(changes)))
        await this.file.datasync()
      } catch (error) {
        await this.file.truncate(size)
        throw error
      }
      for (const change of changes) apply(this.tables, change)
      return result
    })
  }

  async erase(): Promise<void> {
    await this.#inTurn(async () => {
      await this.file.close()
      await rm(this.path)
      for (const rows of this.tables.values()) rows.clear()
      this.file = await openSynced(this.path)
    })
  }

  close(): void {
    void this.#inTurn(() => this.file.close())
  }

  #inTurn<Result>(work: () => Promise<Result>): Promise<Result> {
    const done = this.#last.then(work)
    this.#last = done.catch(() => {})
    return done
  }
}

/** The rows of a table, sorted by their keys. */
class Rows {
  #keys: Key[] = []
  #rows = new Map<string, unknown>()

  get(key: Key): unknown {
    return this.#rows.get(JSON.stringify(key))
  }

  put(key: Key, row: unknown): void {
    const name = JSON.stringify(key)
    if (!this.#rows.has(name)) this.#keys.splice(this.position(key), 0, key)
    this.#rows.set(name, row)
  }

  delete(key: Key): void {
    if (this.#rows.delete(JSON.stringify(key))) this.#keys.splice(this.position(key), 1)
  }

  clear(): void {
    this.#keys = []
    this.#rows.clear()
  }

  all(): [Key, unknown][] {
    return this.#keys.map((key) => [key, this.get(key)])
  }

  /** The keys in a range, in rising order. */
  keys({ first, last, isBackwards, limit = Infinity }: Range): Key[] {
    const from = first === undefined ? 0 : this.position(first)
    const end = last === undefined ? this.#keys.length : this.position(last)
    const to = last !== undefined && end < this.#keys.length && compare(this.#keys[end] as Key, last) === 0 ? end + 1 : end
    return isBackwards ? this.#keys.slice(Math.max(from, to - limit), to) : this.#keys.slice(from, Math.min(to, from + limit))
  }

  /** The index of the first key that is not lower. */
  position(key: Key): number {
    let [low, high] = [0, this.#keys.length]
    while (low < high) {
      const middle = (low + high) >> 1
      if (compare(this.#keys[middle] as Key, key) < 0) low = middle + 1
      else high = middle
    }
    return low
  }
}

/** The tables with the changes of one transaction. */
class Transaction implements Writer {
  readonly #changed = new Map<Table, Rows>()

  constructor(private readonly tables: Map<Table, Rows>) {}

  async get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined> {
    const changed = this.#changed.get(table)?.get(key) as Change | undefined
    const row = changed ? changed.row : this.tables.get(table)?.get(key)
    // A caller may change what it gets before it puts it back.
    return row === undefined ? undefined : (structuredClone(row) as Tables[T])
  }

  async scan<T extends Table>(table: T, range: Range = {}): Promise<Tables[T][]> {
    const changed = this.#changed.get(table)?.keys({ ...range, limit: Infinity }) ?? []
    // Each change may have deleted a stored row.
    const stored = this.tables.get(table)?.keys({ ...range, limit: (range.limit ?? Infinity) + changed.length }) ?? []
    const names = new Map([...stored, ...changed].map((key) => [JSON.stringify(key), key]))
    const keys = [...names.values()].sort(compare)
    if (range.isBackwards) keys.reverse()
    const found: Tables[T][] = []
    for (const key of keys) {
      if (found.length >= (range.limit ?? Infinity)) break
      const row = await this.get(table, key)
      if (row !== undefined) found.push(row)
    }
    return found
  }

  put<T extends Table>(table: T, row: Tables[T]): void {
    const path = KEYS[table]
    const field = (name: string): Key => (row as unknown as Record<string, Key>)[name] as Key
    const key = typeof path === 'string' ? field(path) : (path.map(field) as Key)
    this.#change({ table, key, row: structuredClone(row) })
  }

  delete(table: Table, key: Key): void {
    this.#change({ table, key })
  }

  changes(): Change[] {
    return [...this.#changed.values()].flatMap((rows) => rows.all().map(([, change]) => change as Change))
  }

  #change(change: Change): void {
    const rows = this.#changed.get(change.table) ?? new Rows()
    this.#changed.set(change.table, rows)
    rows.put(change.key, change)
  }
}

function apply(tables: Map<Table, Rows>, { table, key, row }: Change): void {
  if (row === undefined) tables.get(table)?.delete(key)
  else tables.get(table)?.put(key, row)
}

/** The order of keys in IndexedDB: numbers, then text, then lists. */
function compare(a: Key, b: Key): number {
  const [left, right] = [rank(a), rank(b)]
  if (left !== right) return left - right
  if (!Array.isArray(a) || !Array.isArray(b)) return a < b ? -1 : Number(a > b)
  for (let at = 0; at < Math.min(a.length, b.length); at++) {
    const order = compare(a[at] as Key, b[at] as Key)
    if (order !== 0) return order
  }
  return a.length - b.length
}

const rank = (key: Key): number => (typeof key === 'number' ? 0 : typeof key === 'string' ? 1 : 2)

/** The changes with the bytes of files: a `Blob` cannot be written as it is. */
async function flat(changes: Change[]): Promise<Change[]> {
  return Promise.all(
    changes.map(async (change) => {
      if (change.table !== 'files' || !change.row) return change
      const { content, ...row } = change.row as FileContent
      return { ...change, row: { ...row, type: content.type, bytes: new Uint8Array(await content.arrayBuffer()) } }
    }),
  )
}

/** The opposite of `flat`. */
function round(change: Change): Change {
  if (change.table !== 'files' || !change.row) return change
  const { type, bytes, ...row } = change.row as { type: string; bytes: Uint8Array<ArrayBuffer> }
  return { ...change, row: { ...row, content: new Blob([bytes], { type }) } }
}

function record(changes: Change[]): Uint8Array {
  const body = serialize(changes)
  const head = Buffer.alloc(HEAD_BYTES)
  head.writeUInt32LE(body.length, 0)
  head.writeUInt32LE(crc32(body), 4)
  head.writeUInt32LE(crc32(head.subarray(0, 8)), 8)
  return Buffer.concat([head, body])
}

/** All changes in the file, and where the last whole record ends. */
async function load(path: string): Promise<{ changes: Change[]; end: number }> {
  const bytes = await readFile(path).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return Buffer.alloc(0)
    throw error
  })
  const changes: Change[] = []
  let at = 0
  while (at + HEAD_BYTES <= bytes.length) {
    // A damaged length must not look like the end of the file. After a loss of power, a file may end with zeros.
    if (crc32(bytes.subarray(at, at + 8)) !== bytes.readUInt32LE(at + 8)) {
      if (bytes.subarray(at + HEAD_BYTES).every((byte) => byte === 0)) break
      throw new Error(`${path} is damaged at byte ${at}`)
    }
    const end = at + HEAD_BYTES + bytes.readUInt32LE(at)
    const body = bytes.subarray(at + HEAD_BYTES, end)
    if (end > bytes.length) break
    if (crc32(body) !== bytes.readUInt32LE(at + 4)) {
      if (end === bytes.length) break
      throw new Error(`${path} is damaged at byte ${at}`)
    }
    // The bytes in a row are a view of what is deserialized, and each read clones all of that. So the record is copied.
    for (const change of deserialize(new Uint8Array(body)) as Change[]) changes.push(round(change))
    at = end
  }
  return { changes, end: at }
}

/** Opens the file for appending. The name of a new file survives a loss of power only when its directory is synced. */
async function openSynced(path: string): ReturnType<typeof open> {
  const file = await open(path, 'a')
  // Windows cannot sync a directory.
  if (process.platform === 'win32') return file
  const directory = await open(dirname(path), 'r')
  await directory.sync().finally(() => directory.close())
  return file
}

async function rewrite(path: string, rows: Change[]): Promise<void> {
  const unfinished = `${path}.new`
  const file = await open(unfinished, 'w')
  await file.writeFile(Buffer.concat((await flat(rows)).map((row) => record([row]))))
  await file.sync()
  await file.close()
  await rename(unfinished, path)
}
