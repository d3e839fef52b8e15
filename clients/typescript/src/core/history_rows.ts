/** Row types of the store's `historyTransfers` and `historySignals` tables. */

import type { HistoryTransfer } from './types.js'

/** A transfer with its keys and the position from which it resumes. */
export interface HistoryTransferRow extends Omit<HistoryTransfer, 'isSender'> {
  role: 'sender' | 'receiver'
  /** The other device's number. Unset on the receiver until there is an offer. */
  peer?: number
  isPeerRemoved?: boolean
  startedAtMs: number
  /** When the transfer last advanced, if it has. */
  changedAtMs?: number
  /** Erased when the transfer ends. */
  secrets: { link?: Uint8Array; keyPair?: KeyPair; key?: Uint8Array }
  /** Number of parts that the receiver has stored. */
  storedParts: number
  /** The parts that are on the server, in order. Only the sender knows their `progress`. */
  pendingParts: { fileId: string; progress?: number }[]
  /** File id of the upload in progress, kept so that it can be deleted after an interruption. */
  uploadId?: string
  exportPosition?: ExportPosition | 'end'
}

/** A P-256 key pair: an uncompressed point, and a private key in PKCS #8 format. */
export interface KeyPair {
  publicKey: Uint8Array
  privateKey: Uint8Array
}

/** The start of the next part to export. */
export interface ExportPosition {
  chat: string
  /** The highest sort key that has not been exported completely. */
  sortKey?: string
  /** Number of bytes of that message's file that have been exported. */
  fileOffset: number
  /** Estimates for reporting progress. */
  doneBytes: number
  totalBytes: number
}

/** A signal that has been acknowledged to the server but not handled yet. */
export interface HistorySignalRow {
  seq: number
  device: number
  /** An encoded `Signal`. Unset if the device was removed from the account. */
  body?: Uint8Array
}
