/** Moves chats to another device or to an encrypted file. This module is loaded on demand. */

import { base64Decode } from '@bufbuild/protobuf/wire'
import { ArchiveError, InvalidError } from '../core/errors.js'
import { isActive, PASSPHRASE_LENGTH_MIN } from '../core/history_state.js'
import { readArchive, writeArchive } from './archive_file.js'
import { fingerprint, generateKeyPair, seal } from './crypto.js'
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

/** Matches an encoded link secret. */
const LINK_SECRET = /^[\w-]{43}$/

/** The history API of one device. The methods of `Roost` document the behavior. */
export class History {
  constructor(
    private readonly context: HistoryContext,
    /** Called with a number from 0 to 1 while a file is exported or imported. */
    private readonly onProgress?: (fraction: number) => void,
  ) {}

  async request(linkSecret = ''): Promise<void> {
    if (linkSecret && !LINK_SECRET.test(linkSecret))
      throw new InvalidError('the link secret is malformed')
    const { user, deviceName } = this.context.account
    const keyPair = await generateKeyPair()
    const id = await fingerprint(keyPair.publicKey)
    const link = linkSecret ? base64Decode(linkSecret) : undefined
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

  async confirm(id: string): Promise<void> {
    await changeTransfer(this.context, { id, state: 'verifying' }, (transfer) =>
      transfer.set({ state: 'transferring' }),
    )
  }

  async dismiss(id: string): Promise<void> {
    await commit(this.context, async (tx) => {
      const row = await tx.get('historyTransfers', id)
      if (!row) return
      const transfer = new TransferTransaction(tx, this.context.account.user, row)
      if (isActive(row)) await transfer.abort('canceled')
      await transfer.remove()
    })
  }

  async exportFile(passphrase: string): Promise<Blob> {
    if (passphrase.length < PASSPHRASE_LENGTH_MIN)
      throw new InvalidError(`the passphrase needs at least ${PASSPHRASE_LENGTH_MIN} characters`)
    return writeArchive(this.context.store, this.context.account.user, passphrase, this.onProgress)
  }

  async importFile(file: Blob, passphrase: string): Promise<void> {
    const { store, account, broadcast } = this.context
    for await (const part of readArchive(file, passphrase)) {
      if (part.user !== account.user) throw new ArchiveError('user')
      await store.write((tx) => importPart(tx, part, false))
      // The part may have changed the state of its chats.
      broadcast({ type: 'flush', chat: account.user })
      this.onProgress?.(part.progress)
    }
  }
}
