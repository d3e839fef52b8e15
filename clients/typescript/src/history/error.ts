/** The parts of the history API that are available before its code is loaded. */

/** Minimum length of an archive's passphrase. Anyone who has the file can guess without limit. */
export const PASSPHRASE_LENGTH_MIN = 12

const MESSAGES = {
  format: 'the file is not a Roost archive',
  passphrase: 'the passphrase is wrong, or the archive is damaged',
  damaged: 'the archive is damaged or incomplete',
  user: 'the archive belongs to another user',
}

/** Thrown when an archive file cannot be imported. */
export class ArchiveError extends Error {
  override name = 'ArchiveError'
  constructor(readonly reason: keyof typeof MESSAGES) {
    super(MESSAGES[reason])
  }
}
