/**
 * The requests to the key directory that a connection needs. They run concurrently, so that one
 * chat's unavailable shard delays no other. Each is repeated until it succeeds or the connection
 * ends.
 */

import type { AccountSyncContext } from '../account_sync.js'
import type { WriteTransaction } from '../core/store.js'
import { StepRunner } from '../step_runner.js'
import type { Keyring } from './keyring.js'

export class KeyRequests {
  readonly #active = new Set<string>()
  #timer?: ReturnType<typeof setTimeout>

  /** @param onFetched Called when a chat's messages may have become ready to send. */
  constructor(
    readonly keyring: Keyring,
    private readonly context: AccountSyncContext,
    private readonly onFetched: (chat: string) => void,
    private readonly stopSignal: AbortSignal,
  ) {
    stopSignal.addEventListener('abort', () => clearTimeout(this.#timer))
  }

  /** Runs a transaction, rotates the prekey if that is due, and starts the requests that follow. */
  async write<Result>(fn: (tx: WriteTransaction) => Promise<Result>): Promise<Result> {
    const { keyring, context } = this
    const [result, { record, delayMs }] = await context.store.write(
      async (tx) => [await fn(tx), await keyring.maintain(tx)] as const,
    )
    if (this.stopSignal.aborted) return result
    clearTimeout(this.#timer)
    this.#timer = setTimeout(() => this.#start('rotate', () => this.write(async () => {})), delayMs)
    if (record) this.#start(`publish ${record}`, () => keyring.publish(context, record))
    for (const chat of keyring.wantedKeys)
      this.#start(
        `fetch ${chat}`,
        () => keyring.fetchKeys(context, chat),
        () => this.onFetched(chat),
      )
    keyring.wantedKeys.clear()
    return result
  }

  #start(name: string, request: () => Promise<void>, onDone?: () => void): void {
    if (this.#active.has(name)) return
    this.#active.add(name)
    const done = new AbortController()
    const step = async (): Promise<boolean> => {
      await request()
      done.abort()
      this.#active.delete(name)
      onDone?.()
      return false
    }
    const stopSignal = AbortSignal.any([this.stopSignal, done.signal])
    new StepRunner('a request for keys', step, stopSignal).schedule()
  }
}
