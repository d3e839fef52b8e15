/** Moves chats to another device or to an encrypted file. This module is loaded on demand. */

import { base64Decode, base64Encode } from '@bufbuild/protobuf/wire'
import type { ImportPosition } from '../core/history_rows.js'
import { isActive } from '../core/history_state.js'
import { setMetadata } from '../core/store.js'
import { readArchive, writeArchive } from './archive_file.js'
import { fingerprint, generateKeyPair, randomBytes, seal } from './crypto.js'
import { ArchiveError, PASSPHRASE_LENGTH_MIN } from './error.js'
import { importPart } from './import.js'
import { labels } from './signals.js'
import {
  changeTransfer,
  commit,
  type HistoryContext,
  newTransfer,
  TransferTransaction,
} from './transfer_store.js'

export { step } from './parts.js'

const LINK_SECRET_BYTES = 32
/** Matches an encoded link secret. */
const LINK_SECRET = /^[\w-]{43}$/
/** Longer than a link code's lifetime, because this device may be offline when the code is used. */
const LINK_SECRET_TTL_MS = 15 * 60_000

/**
 * The history API of one device; see `Roost.history`. Every method rejects if the store fails or
 * the device has signed out.
 */
export class History {
  constructor(private readonly context: HistoryContext) {}

  /**
   * Returns a single-use secret to put into the QR code next to a link code. A device that passes
   * it to {@link request} does not need to compare digits. It must never reach the server.
   */
  async createLinkSecret(): Promise<string> {
    const secret = randomBytes(LINK_SECRET_BYTES)
    const expiresAtMs = Date.now() + LINK_SECRET_TTL_MS
    await this.context.store.write(async (tx) =>
      setMetadata(tx, 'linkSecret', { secret, expiresAtMs }),
    )
    return base64Encode(secret, 'url')
  }

  /**
   * Asks the user's other devices for their chats, replacing any earlier request.
   *
   * @param linkSecret The secret from the QR code. Without it, the user compares digits. If the
   *   device that answers does not know it, the transfer fails.
   */
  async request(linkSecret = ''): Promise<void> {
    const { user, deviceName } = this.context.account
    const keyPair = await generateKeyPair()
    const id = await fingerprint(keyPair.publicKey)
    const link = LINK_SECRET.test(linkSecret) ? base64Decode(linkSecret) : undefined
    const proof = link && (await seal(link, labels.request(id, deviceName)))
    const secrets = { keyPair, link }
    await commit(this.context, async (tx) => {
      for (const row of await tx.scan('historyTransfers'))
        if (row.role === 'receiver') tx.delete('historyTransfers', row.id)
      const row = newTransfer({ id, role: 'receiver', receiverName: deviceName, secrets })
      tx.put('historyTransfers', { ...row, hasLinkSecret: link !== undefined })
      const transfer = new TransferTransaction(tx, user, row)
      await transfer.signal({ case: 'request', value: { deviceName, proof } })
    })
  }

  /**
   * Approves another device's request. **Call this only when the user asks for it:** each approval
   * gives an attacker one guess at the digits. Does nothing unless the state is `requested`.
   */
  async approve(id: string): Promise<void> {
    const row = await this.context.store.read((tx) => tx.get('historyTransfers', id))
    if (row?.role !== 'sender' || row.state !== 'requested') return
    const keyPair = await generateKeyPair()
    const { publicKey } = keyPair
    const { link } = row.secrets
    const proof = link && (await seal(link, await labels.offer(id, publicKey)))
    await changeTransfer(this.context, row, async (transfer) => {
      await transfer.set({ state: 'offered', secrets: { keyPair } })
      await transfer.signal({ case: 'offer', value: { publicKey, proof } })
    })
  }

  /**
   * Records that the user sees the same digits on both devices. Each device must confirm. Does
   * nothing unless the state is `verifying`.
   */
  async confirm(id: string): Promise<void> {
    await changeTransfer(this.context, { id, state: 'verifying' }, (transfer) =>
      transfer.set({ state: 'transferring' }),
    )
  }

  /** Declines or stops a transfer and removes it from the list. Imported messages are kept. */
  async dismiss(id: string): Promise<void> {
    await commit(this.context, async (tx) => {
      const row = await tx.get('historyTransfers', id)
      if (!row) return
      const transfer = new TransferTransaction(tx, this.context.account.user, row)
      if (isActive(row)) await transfer.abort('canceled')
      await transfer.remove()
    })
  }

  /**
   * Returns an encrypted archive of all chats, downloaded files, contacts and chat settings.
   *
   * @param onProgress Called with a number from 0 to 1.
   * @throws RangeError if the passphrase is shorter than {@link PASSPHRASE_LENGTH_MIN}.
   */
  async exportFile(passphrase: string, onProgress?: (fraction: number) => void): Promise<Blob> {
    if (passphrase.length < PASSPHRASE_LENGTH_MIN)
      throw new RangeError(`the passphrase needs at least ${PASSPHRASE_LENGTH_MIN} characters`)
    return writeArchive(this.context.store, this.context.account.user, passphrase, onProgress)
  }

  /**
   * Merges an archive into this device's chats. If the import fails partway, the imported messages
   * are kept, and importing the file again does not duplicate them.
   *
   * @param onProgress Called with a number from 0 to 1.
   * @throws {@link ArchiveError} if the file is invalid or belongs to another user.
   */
  async importFile(
    file: Blob,
    passphrase: string,
    onProgress?: (fraction: number) => void,
  ): Promise<void> {
    const { store, account, broadcast } = this.context
    const startedAtMs = Date.now()
    let position: ImportPosition | undefined
    for await (const part of readArchive(file, passphrase)) {
      if (part.user !== account.user) throw new ArchiveError('user')
      const options = { startedAtMs, isCurrent: false, position }
      position = await store.write((tx) => importPart(tx, part, options))
      broadcast({ type: 'changed', chats: part.chats.map(({ id }) => id) })
      // The part may have changed the state of its chats.
      broadcast({ type: 'flush', chat: account.user })
      onProgress?.(part.progress)
    }
  }
}
