/** The SDK's errors. The native SDK has the same ones, as the variants of its `Error`. */

import type { Code } from '../gen/roost/v1/messaging_pb.js'

/** The base class of every error with which a call rejects. `message` is for developers. */
export class RoostError extends Error {}

/** The server rejected the call, or no server is reachable (`Code.UNAVAILABLE`). */
export class ServerError extends RoostError {
  override name = 'ServerError'
  constructor(
    readonly code: Code,
    message: string,
    /** Suggested delay before the next attempt, in milliseconds. 0 if the server gave no hint. */
    readonly retryAfterMs: number,
    /**
     * Whether the same request may succeed later. This is valid even if `code` comes from a newer
     * server and is unknown to this client.
     */
    readonly isRetryable = false,
  ) {
    super(message)
  }
}

/** The store cannot be opened, read or written. `cause` is the platform's error. */
export class StorageError extends RoostError {
  override name = 'StorageError'
  /** Whether the disk or the browser's quota is full. */
  readonly isFull: boolean
  constructor(message: string, cause?: unknown) {
    super(message, { cause })
    const { name, errcode } = Object(cause) as { name?: string; errcode?: number }
    // 13 is SQLITE_FULL.
    this.isFull = name === 'QuotaExceededError' || errcode === 13
  }
}

/** `findContacts` was interrupted, usually because the user's lookup budget ran out. */
export class IncompleteLookupError extends RoostError {
  override name = 'IncompleteLookupError'
  constructor(
    message: string,
    /** The result for the numbers that were looked up. */
    readonly found: Map<string, string>,
    /** The other numbers. */
    readonly remaining: string[],
    /** Suggested delay before the next attempt, in milliseconds, or 0. */
    readonly retryAfterMs: number,
  ) {
    super(message)
  }
}

/** The call requires an account. */
export class NotSignedInError extends RoostError {
  override name = 'NotSignedInError'
  constructor() {
    super('this device has no account: sign in first')
  }
}

/** This device was removed from its account. Sign in again to keep the chats. */
export class DeviceRemovedError extends RoostError {
  override name = 'DeviceRemovedError'
  constructor() {
    super('this device was removed from its account')
  }
}

/** The call refers to a message that the server has not accepted yet. */
export class NotSentYetError extends RoostError {
  override name = 'NotSentYetError'
  constructor() {
    super('the referenced message has not been sent yet')
  }
}

/** The reason why an archive file cannot be imported. */
export type ArchiveProblem = 'format' | 'passphrase' | 'damaged' | 'user'

const ARCHIVE_PROBLEMS: Record<ArchiveProblem, string> = {
  format: 'the file is not a Roost archive',
  passphrase: 'the passphrase is wrong, or the archive is damaged',
  damaged: 'the archive is damaged or incomplete',
  user: 'the archive belongs to another user',
}

/** An archive file cannot be imported. */
export class ArchiveError extends RoostError {
  override name = 'ArchiveError'
  constructor(readonly problem: ArchiveProblem) {
    super(ARCHIVE_PROBLEMS[problem])
  }
}

/** An argument is invalid, or the call is not possible for this message or chat. */
export class InvalidError extends RoostError {
  override name = 'InvalidError'
}
