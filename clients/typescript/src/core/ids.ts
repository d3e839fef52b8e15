/** Classification of the ids of users, groups and chats. */

/** Id of the read-only chat that holds gap and account notices. No user or group has this id. */
export const SYSTEM_CHAT = '~roost'

/**
 * Whether `id` is a group that the user must accept, like a message request. Groups created by an
 * application's backend do not need consent.
 */
export const needsConsent = (id: string): boolean => isGroup(id) && !isAppGroup(id)

/** Whether an id belongs to a group that only the app's backend can change. */
export const isAppGroup = (id: string): boolean => id.startsWith('group.app.')

/** Whether an id belongs to a group. */
export const isGroup = (id: string): boolean => id.startsWith('group.')

/**
 * Whether an id belongs to a service account. Only administrators can create these, so users cannot
 * impersonate them.
 */
export const isServiceAccount = (id: string): boolean =>
  /^(?!user\.|group\.)[a-z][a-z0-9._-]{0,63}$/.test(id)

/** Whether a text has the alphabet and length of a user or group id. */
export const isAddress = (id: string): boolean =>
  /^(\+[1-9]\d{6,14}|[a-z][a-z0-9._-]{0,63})$/.test(id)

/** The start of the address of every group that is encrypted end to end. */
export const ENCRYPTED_GROUP_PREFIX = 'group.e2e.'

/** The start of the id of every message that carries a call's signal. */
export const CALL_SIGNAL_PREFIX = 'call-'
