/** Row types of the store's `historyTransfers` and `historySignals` tables. */

/** A transfer of chats between this device and another device of the same user. */
export interface HistoryTransfer {
  id: string
  /** This device's role. */
  role: 'sender' | 'receiver'
  /**
   * - `requested`: waiting for the user to approve on the sender.
   * - `offered`: the sender is waiting for the receiver's public key.
   * - `verifying`: waiting for the user to compare `digits` with those on the other device.
   * - `transferring`: parts are being sent or received.
   * - `done`, `canceled` and `failed` are final.
   */
  state: 'requested' | 'offered' | 'verifying' | 'transferring' | 'done' | 'canceled' | 'failed'
  /** The name that the receiving device gives itself. */
  receiverName: string
  /** Whether the other device has proved that it knows the QR code, which replaces `digits`. */
  isAuthenticated: boolean
  /** Six digits, from `verifying` on. Keep showing them until the other device has confirmed. */
  digits?: string
  /** From 0 to 1. */
  progress: number
  /** The protocol `Code` with which the server rejected an upload or download, if it did. */
  errorCode?: number
  /** Whether the transfer failed because this device's storage is full. */
  isStoreFull?: boolean
  /** Whether another device has asked at about the same time. One of them may be a stranger's. */
  isContested?: boolean
  /** Whether this device asked with a QR code. Do not offer to retry with the weaker digits. */
  hasLinkSecret?: boolean
}

/** A transfer with its keys and the position from which it resumes. */
export interface HistoryTransferRow extends HistoryTransfer {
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
  importPosition?: ImportPosition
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
  sortKey: number
  /** Number of bytes of that message's file that have been exported. */
  fileOffset: number
  /** Estimates for reporting progress. */
  doneBytes: number
  totalBytes: number
}

/** The oldest message imported so far in the current chat. */
export interface ImportPosition {
  chat: string
  sortKey: number
}

/** A signal that has been acknowledged to the server but not handled yet. */
export interface HistorySignalRow {
  seq: number
  device: number
  /** An encoded `Signal`. Unset if the device was removed from the account. */
  body?: Uint8Array
}
