/**
 * Connects the store to `roost-encryption`, which has the format and the trust rules. Its rows are
 * committed together with the messages and the cursor. `clients/native/src/store/encryption.rs` is
 * the native twin, and `Keyring` in the crate documents the operations.
 */

import { toBinary } from '@bufbuild/protobuf'
import { base64Decode, base64Encode } from '@bufbuild/protobuf/wire'
import type { AccountSyncContext } from '../account_sync.js'
import type { EntryKeyring } from '../core/encryption.js'
import { ServerError } from '../core/errors.js'
import { fetchIfNew } from '../core/fetches.js'
import { ENCRYPTED_GROUP_PREFIX, SYSTEM_CHAT } from '../core/ids.js'
import { appendMessage } from '../core/inbox.js'
import { getOrCreateChat, nextLocalId } from '../core/messages.js'
import type { Sealer } from '../core/outbox.js'
import { fromWire } from '../core/session.js'
import { getMetadata, type KeyringRow, type WriteTransaction } from '../core/store.js'
import type { Encryption, KeyChange, SafetyNumber } from '../core/types.js'
import { ChatKeysSchema } from '../gen/roost/accounts/v1/accounts_pb.js'
import {
  Code,
  type Envelope,
  Kind,
  type UserKeys,
  UserKeysSchema,
  type Welcome,
} from '../gen/roost/v1/messaging_pb.js'
import type { Module } from './module.js'

interface Effects {
  announcements: { chat: string; user: string; change: KeyChange }[]
  statuses: Record<string, Encryption>
  wantedKeys: string[]
}

type Response<Result> =
  | { result: Result; effects: Effects; rows: [chat: string, name: string, data: string][] }
  | { missing: string }
  | { error: string }

type SealResult =
  | { type: 'waiting' | 'paused' | 'plain' }
  | {
      type: 'encrypted'
      body: string
      wrappedKeys: Record<string, string>
      keysDigest: string
      epoch: number
    }

/** The module has rejected a request, or has crashed. Nothing was stored. */
class ModuleError extends Error {}

export class Keyring implements EntryKeyring {
  /** The chats whose keys must be fetched. The caller takes them after its transaction. */
  readonly wantedKeys = new Set<string>()

  constructor(readonly module: Module) {}

  async record(tx: WriteTransaction): Promise<Uint8Array> {
    return base64Decode(await this.#call(tx, { record: [] }))
  }

  async startSession(tx: WriteTransaction, { keys, cursor, lastSeq }: Welcome): Promise<void> {
    const start = {
      lastSeq: Math.min(Number(lastSeq), Number.MAX_SAFE_INTEGER),
      committedSeq: cursor ? fromWire(cursor).seq : 0,
      storedSeq: (await getMetadata(tx, 'cursor'))?.seq,
    }
    await this.#call(tx, { startSession: [keys ? encodeKeys(keys) : '', start] })
  }

  applyOwnKeys(tx: WriteTransaction, keys: UserKeys, seq: number): Promise<void> {
    return this.#call(tx, { applyOwnKeys: [encodeKeys(keys), seq] })
  }

  /** Returns a record to publish, or an empty one, and the time until the next call is due. */
  async maintain(tx: WriteTransaction): Promise<{ record: string; delayMs: number }> {
    return this.#call(tx, { maintain: (await getMetadata(tx, 'cursor'))?.seq ?? 0 })
  }

  async publish({ store, accounts }: AccountSyncContext, record: string): Promise<void> {
    await accounts.publishKeys({ record: base64Decode(record) })
    await store.write((tx) => this.#call(tx, { confirmRecord: record }))
  }

  /** Fetches and stores a chat's keys. If the chat does not exist, that is stored. */
  async fetchKeys({ store, accounts }: AccountSyncContext, chat: string): Promise<void> {
    const digests = await store.write((tx) =>
      this.#call<Record<string, string>>(tx, { knownDigests: chat }, chat),
    )
    const keys = await accounts.getKeys({ chat, known: mapValues(digests, BigInt) }).then(
      (keys) => base64Encode(toBinary(ChatKeysSchema, keys)),
      (error) => (isMissingChat(error) ? null : Promise.reject(error)),
    )
    await store.write(async (tx) => {
      const shown = (await tx.get('chats', chat))?.encryption ?? 'unknown'
      await this.#call(tx, { applyKeys: [chat, keys, shown] }, chat)
    })
  }

  invalidateKeys(tx: WriteTransaction, chat: string): Promise<void> {
    return this.#call(tx, { invalidateKeys: chat }, chat, [''])
  }

  /** Passes a group's members to the keyring: by default the stored ones, which may have changed. */
  async applyMembers(tx: WriteTransaction, id: string, members?: string[]): Promise<void> {
    if (!id.startsWith(ENCRYPTED_GROUP_PREFIX)) return
    const group = await tx.get('groups', id)
    if (group?.fetchedAtMs !== undefined) members ??= group.members.map(({ user }) => user)
    if (members) await this.#call(tx, { applyMembers: [id, members] }, id, [''])
  }

  approve(tx: WriteTransaction, chat: string, seen: Encryption): Promise<void> {
    return this.#call(tx, { approve: [chat, seen] }, chat)
  }

  async safetyNumber(tx: WriteTransaction, user: string): Promise<SafetyNumber | undefined> {
    return (await this.#call<SafetyNumber | null>(tx, { safetyNumber: user }, user)) ?? undefined
  }

  verify(tx: WriteTransaction, user: string, digits?: string): Promise<boolean> {
    return this.#call(tx, { verify: [user, digits ?? null] }, user)
  }

  /** Updates the status of the paused chats after the user has accepted keys, and returns them. */
  async resumeChats(tx: WriteTransaction): Promise<string[]> {
    const paused = (await tx.scan('chats')).filter(({ encryption }) => encryption === 'newKey')
    for (const { id } of paused) await this.#call(tx, { status: id }, id)
    return paused.map(({ id }) => id)
  }

  /** Returns the function that encrypts outbox rows in a transaction. */
  sealer(tx: WriteTransaction): Sealer {
    return async (row, isFirst) => {
      const { to: chat, id, sentAtMs, kind, relatesTo } = row
      const message = await tx.get('messages', [chat, row.localId])
      const file = message?.content.type === 'file' ? message.content.file : undefined
      const { device } = (await getMetadata(tx, 'account')) ?? {}
      const fileId = file?.id ?? ''
      const isHidden = kind === Kind.DATA
      const header = { device, id, sentAtMs, isHidden, fileId, ...relationOf(relatesTo) }
      // Whatever the server has accepted before is only for the devices that it was for then.
      const wasEncrypted = message?.messageRef && message.isEncrypted
      const epoch = wasEncrypted ? (row.epoch ?? 0) : row.isResend ? row.epoch : undefined
      const body = base64Encode(row.body)
      const shown = (await tx.get('chats', chat))?.encryption ?? 'unknown'
      const seal = { chat, header, kind, body, targetId: relatesTo?.id ?? '', epoch, shown }
      const result = await this.#call<SealResult>(tx, { seal }, chat)
      if (result.type === 'waiting' || result.type === 'paused') return result.type
      const sealed = result.type === 'encrypted' ? result : undefined
      if (!sealed && (epoch !== undefined || file?.key)) return 'rejected'
      row.epoch = sealed?.epoch
      // The server has seen the text if any attempt was in plaintext.
      const isEncrypted = sealed && (isFirst || message?.isEncrypted)
      if (message && isEncrypted !== message.isEncrypted)
        tx.put('messages', { ...message, isEncrypted })
      if (!sealed) return { keysDigest: 0n }
      return {
        kind: Kind.ENCRYPTED,
        body: base64Decode(sealed.body),
        fileId,
        isHidden,
        wrappedKeys: mapValues(sealed.wrappedKeys, base64Decode),
        keysDigest: BigInt(sealed.keysDigest),
      }
    }
  }

  async decrypt(tx: WriteTransaction, chat: string, envelope: Envelope) {
    const { from, device, id, isHidden, fileId, relatesTo } = envelope
    const sentAtMs = Number(envelope.sentAtMs)
    const open = {
      chat,
      from,
      header: { device, id, sentAtMs, isHidden, fileId, ...relationOf(relatesTo) },
      body: base64Encode(envelope.body),
      wrappedKeys: base64Encode(envelope.wrappedKeys),
    }
    type Opened = { kind: Kind; body: string; targetId: string } | null
    // One bad entry must not keep the device from getting past it.
    const opened = await this.#call<Opened>(tx, { open }, chat, ['', from]).catch((error) =>
      error instanceof ModuleError ? null : Promise.reject(error),
    )
    if (!opened) return undefined
    const plaintext = { ...envelope, kind: opened.kind, body: base64Decode(opened.body) }
    return { plaintext, targetId: opened.targetId }
  }

  /**
   * Runs an operation, and stores its rows and effects. It gets the device's own rows and those of
   * `chat`: all of them, unless it is likely to need only the ones with these `names`.
   */
  async #call<Result>(
    tx: WriteTransaction,
    operation: object,
    chat?: string,
    names?: string[],
  ): Promise<Result> {
    const completeChats = chat && !names ? ['', chat] : ['']
    const scan = (chat: string) => tx.scan('keyring', { first: [chat], last: [chat, '\uffff'] })
    const get = async (name: string) =>
      (await tx.get('keyring', [chat ?? '', name])) ?? { chat, name, data: null }
    const [account, offsetMs = 0, ...found] = await Promise.all([
      getMetadata(tx, 'account'),
      getMetadata(tx, 'clockOffsetMs'),
      ...completeChats.map(scan),
      ...(names ?? []).map(get),
    ])
    const response = this.module.call({
      me: account?.user ?? '',
      nowMs: Math.max(0, Math.round(Date.now() + offsetMs)),
      operation,
      rows: (found.flat() as KeyringRow[]).map(({ chat, name, data }) => [chat, name, data]),
      completeChats,
    }) as Response<Result>
    if ('missing' in response && names) return this.#call(tx, operation, chat)
    if (!('result' in response)) throw new ModuleError(JSON.stringify(Object.keys(response)))
    for (const [chat, name, data] of response.rows) tx.put('keyring', { chat, name, data })
    await this.#applyEffects(tx, response.effects)
    return response.result
  }

  async #applyEffects(tx: WriteTransaction, effects: Effects): Promise<void> {
    for (const [id, encryption] of Object.entries(effects.statuses)) {
      const chat = await getOrCreateChat(tx, id)
      if (encryption !== (chat.encryption ?? 'unknown')) tx.put('chats', { ...chat, encryption })
    }
    for (const { chat: id, user, change } of effects.announcements) {
      const [chat, timestampMs] = [await getOrCreateChat(tx, id || SYSTEM_CHAT), Date.now()]
      const localId = nextLocalId(chat, timestampMs)
      const key = { chat: chat.id, localId, id: `keys-${localId}`, author: user, isOwn: false }
      const content = { type: 'keysChanged', change } as const
      // It has no queue position, so the server cannot clear it.
      appendMessage(tx, chat, { ...key, timestampMs, content })
      await fetchIfNew(tx, user)
    }
    for (const chat of effects.wantedKeys) this.wantedKeys.add(chat)
  }
}

const encodeKeys = (keys: UserKeys): string => base64Encode(toBinary(UserKeysSchema, keys))

const relationOf = ({ relation = 0, author = '' } = {}) => ({ relation, targetAuthor: author })

const isMissingChat = (error: unknown): boolean =>
  error instanceof ServerError && [Code.NOT_FOUND, Code.INVALID].includes(error.code)

const mapValues = <Value>(record: Record<string, string>, map: (value: string) => Value) =>
  Object.fromEntries(Object.entries(record).map(([key, value]) => [key, map(value)]))
