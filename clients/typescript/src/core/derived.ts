/**
 * Maintains everything that follows from the stored rows: sort keys, unread counts, the chat list,
 * and the events that report changes. It wraps the store, so no write can forget any of them. Its
 * work is proportional to the rows that a transaction writes.
 */

import { StorageError } from './errors.js'
import { CALL_SIGNAL_PREFIX, isGroup, SYSTEM_CHAT } from './ids.js'
import { newestFirst } from './messages.js'
import { sameName, toTrustedName } from './names.js'
import { inOrder, newestPlaced, placeAfter, toHex, toSortKey } from './order.js'
import type {
  ChatRow,
  Key,
  KeyRange,
  MessageRow,
  Store,
  Table,
  Tables,
  WriteTransaction,
} from './store.js'
import type { RoostEvent } from './types.js'
import { unreadIn } from './unread.js'

/** The events that follow from a transaction. */
export type StoreEvent =
  | Extract<RoostEvent, { type: 'changed' | 'failed' }>
  /** The device's call has changed, or has queued a signal for `chat`. */
  | { type: 'call'; chat?: string }

/** Returns a store that maintains the derived fields, and fails with `StorageError`. */
export function withDerivedFields(store: Store, onEvent: (event: StoreEvent) => void): Store {
  /** Runs a transaction. An error that `fn` throws passes unchanged; any other is the store's. */
  async function run<Result>(
    mode: 'read' | 'write',
    fn: (tx: TrackedTransaction) => Promise<Result>,
  ): Promise<Result> {
    let thrown: unknown
    const rethrow = (error: unknown): never => {
      thrown = error
      throw error
    }
    return store[mode]((tx) =>
      fn(new TrackedTransaction(tx as WriteTransaction)).catch(rethrow),
    ).catch((error) => (error === thrown ? rethrow(error) : fail(error)))
  }
  return {
    read: (fn) => run('read', async (tx) => fn(tx)),
    async write(fn) {
      const [result, events] = await run(
        'write',
        async (tx) => [await fn(tx), await tx.finish()] as const,
      )
      events.forEach(onEvent)
      return result
    },
    clear: (metadata) => store.clear(metadata).catch(fail),
    close: () => store.close(),
  }
}

/** Returns a chat's position in the list: pinned chats first, and then the newest. */
export function toListKey({ id, state, timestampMs }: ChatRow): string {
  return `${state?.pinned?.isSet ? 0 : 1}${toHex(Number.MAX_SAFE_INTEGER - timestampMs)}${id}`
}

function fail(error: unknown): never {
  throw new StorageError(`storage failed: ${error}`, error)
}

class TrackedTransaction implements WriteTransaction {
  readonly #chats = new Set<string>()
  /** Local ids by chat. */
  readonly #messages = new Map<string, Set<number>>()
  readonly #profiles = new Set<string>()
  readonly #groups = new Set<string>()
  /** The events besides `changed`. */
  readonly #events: StoreEvent[] = []
  /** The messages that have no sort key yet. */
  readonly #unplaced: MessageRow[] = []
  /** The names that a user has taken or given up, which affects the others who have them. */
  readonly #names = new Set<string | undefined>()

  constructor(private readonly tx: WriteTransaction) {}

  get<T extends Table>(table: T, key: Key): Promise<Tables[T] | undefined> {
    return this.tx.get(table, key).catch(fail)
  }

  scan<T extends Table>(table: T, range?: KeyRange): Promise<Tables[T][]> {
    return this.tx.scan(table, range).catch(fail)
  }

  count(table: Table, range: KeyRange): Promise<number> {
    return this.tx.count(table, range).catch(fail)
  }

  put<T extends Table>(table: T, row: Tables[T]): void {
    const derived = this.#observe({ table, row } as TableRow)
    try {
      this.tx.put(table, { ...row, ...derived })
    } catch (error) {
      fail(error)
    }
  }

  delete(table: Table, key: Key): void {
    const [chat, localId] = [key].flat() as [string, number]
    if (table === 'messages') this.#touchMessage(chat, localId)
    // The number of pending sends has changed.
    if (table === 'outbox') this.#chats.add(chat)
    try {
      this.tx.delete(table, key)
    } catch (error) {
      fail(error)
    }
  }

  /** Updates the derived fields that depend on other rows, and returns the events. */
  async finish(): Promise<StoreEvent[]> {
    for (const { chat, localId } of this.#unplaced) {
      const message = await this.get('messages', [chat, localId])
      if (message?.sortKey !== '') continue
      this.put('messages', {
        ...message,
        sortKey: placeAfter(await newestPlaced(this, chat), localId),
      })
    }
    for (const id of this.#chats) await this.#deriveChat(id)
    for (const name of this.#names)
      for (const { id } of name ? await this.scan('profiles', sameName(name)) : [])
        this.#profiles.add(id)
    const [profiles, groups] = [[...this.#profiles], [...this.#groups]]
    const chats = [...new Set([...this.#chats, ...profiles, ...groups])]
    const messages = [...this.#messages].flatMap(([chat, ids]) =>
      [...ids].map((localId) => ({ chat, localId })),
    )
    if (chats.length === 0) return this.#events
    return [{ type: 'changed', chats, messages, profiles, groups }, ...this.#events]
  }

  /** Records a write, and returns the derived fields that depend only on its row. */
  #observe({ table, row }: TableRow): object {
    if (table === 'chats') this.#chats.add(row.id)
    if (table === 'groups') this.#groups.add(row.id)
    if (table === 'failures') {
      this.#events.push({ type: 'failed', failure: row })
      this.#chats.add(row.chat)
    }
    if (table === 'metadata' && (row.name === 'call' || row.name === 'endedCall'))
      this.#events.push({ type: 'call' })
    if (table === 'outbox' && row.id.startsWith(CALL_SIGNAL_PREFIX) && !row.sentAtMs)
      this.#events.push({ type: 'call', chat: row.to })
    if (table === 'profiles') {
      const trustedName = toTrustedName(row)
      this.#profiles.add(row.id)
      if (trustedName !== row.trustedName) this.#names.add(trustedName).add(row.trustedName)
      return { trustedName }
    }
    if (table !== 'messages') return {}
    const sortKey = toSortKey(row)
    this.#touchMessage(row.chat, row.localId)
    if (!sortKey) this.#unplaced.push(row)
    return { sortKey, unreadKey: row.isUnread ? sortKey : undefined }
  }

  #touchMessage(chat: string, localId: number): void {
    this.#chats.add(chat)
    this.#messages.set(chat, (this.#messages.get(chat) ?? new Set<number>()).add(localId))
  }

  /** Announcements of keys do not count, because they outlast a deletion on another device. */
  async #hasMessages(chat: string): Promise<boolean> {
    for await (const { content } of newestFirst(this, chat))
      if (content.type !== 'keysChanged' || chat === SYSTEM_CHAT) return true
    return false
  }

  async #deriveChat(id: string): Promise<void> {
    const chat = await this.get('chats', id)
    if (!chat) return
    const { state = {}, draft, hasLeft } = chat
    const [last] = await this.scan('messages', { ...inOrder(id), reverse: true, limit: 1 })
    const unread = await this.count('messages', unreadIn(id))
    const isMember = isGroup(id) && hasLeft === false
    const hasMessages = last?.content.type === 'keysChanged' ? await this.#hasMessages(id) : last
    // A chat that was only cleared stays.
    const isListed = hasMessages || draft || (state.deleted ? !state.deleted.isSet : isMember)
    const derived = {
      unread,
      lastLocalId: last?.localId,
      sortKey: isListed ? toListKey(chat) : undefined,
      folder: Number(state.archived?.isSet ?? false),
      alertingId: unread > 0 && !state.muted?.isSet && id !== SYSTEM_CHAT ? id : undefined,
    }
    // An unnecessary write that succeeds would hide that the store is too full for messages.
    if (JSON.stringify(derived) !== JSON.stringify(chat.derived))
      this.put('chats', { ...chat, derived, unreadBytes: unread && chat.unreadBytes })
  }
}

type TableRow = { [T in Table]: { table: T; row: Tables[T] } }[Table]
