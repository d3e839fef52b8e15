import type { Roost } from 'roost-sdk-js'

/**
 * Calls `listener` when the SDK has deleted the account's data: the user signed out in any tab, or
 * another device removed this one and asked it to delete its chats.
 *
 * @returns A function that unsubscribes.
 */
export function onSignedOut(roost: Roost, listener: () => void): () => void {
  let hadAccount = roost.account !== undefined
  return roost.subscribe(({ type }) => {
    if (type !== 'reload') return
    if (hadAccount && !roost.account) listener()
    hadAccount = roost.account !== undefined
  })
}
