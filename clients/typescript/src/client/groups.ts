/** Groups. The methods of `Roost` with the same names document the behavior. */

import { fetchGroup } from '../account_sync.js'
import { InvalidError, NotSentYetError, ServerError } from '../core/errors.js'
import { queueFetch } from '../core/fetches.js'
import { storeGroup, storeMembership, toWireMember } from '../core/groups.js'
import { ENCRYPTED_GROUP_PREFIX, isGroup } from '../core/ids.js'
import type { Group, GroupPatch, GroupReceipts, MessageKey } from '../core/types.js'
import type { Group as WireGroup } from '../gen/roost/accounts/v1/accounts_pb.js'
import { Code } from '../gen/roost/v1/messaging_pb.js'
import { toWireAvatar } from './contacts.js'
import type { ClientContext, Login } from './context.js'
import { withRequestId } from './request_ids.js'
import { Views } from './views.js'

export function createGroup(
  context: ClientContext,
  name: string,
  members: string[],
  isEncrypted = context.account?.isEncrypted,
): Promise<Group> {
  const prefix = isEncrypted ? ENCRYPTED_GROUP_PREFIX : 'group.'
  return context.request((login) =>
    withRequestId(login, ['createGroup', prefix, name, [...members].sort()], async (id) => {
      const [group, keyring] = [prefix + id, await login.loadKeyring?.()]
      // Any member that the server adds to these is announced.
      if (keyring) await login.store.write((tx) => keyring.applyMembers(tx, group, members))
      return storeJoined(login, group, await login.accounts.createGroup({ group, name, members }))
    }),
  )
}

export async function getGroup(context: ClientContext, id: string): Promise<Group> {
  if (!isGroup(id)) throw new ServerError(Code.INVALID, 'this is not the id of a group', 0)
  const stored = await context.store.read((tx) => tx.get('groups', id))
  if (stored?.fetchedAtMs === undefined) await context.request((login) => refresh(login, id))
  return context.view((views) => views.group(id))
}

export function changeGroup(
  context: ClientContext,
  group: string,
  patch: GroupPatch,
): Promise<void> {
  return context.request(async (login) => {
    const { name, add, remove, onlyAdminsPost } = patch
    const roles = patch.roles?.map(toWireMember)
    const avatar = toWireAvatar(patch.avatar)
    await login.accounts.changeGroup({ group, name, add, remove, roles, onlyAdminsPost, avatar })
    // The change has been made, and its notice will bring it to the store in any case.
    if (!remove?.includes(login.account.user)) await refresh(login, group).catch(() => {})
  })
}

export async function createGroupInvite(context: ClientContext, group: string): Promise<string> {
  return (await context.request(({ accounts }) => accounts.createGroupInvite({ group }))).code
}

export function joinGroup(context: ClientContext, group: string, code: string): Promise<Group> {
  return context.request(async (login) =>
    storeJoined(login, group, await login.accounts.joinGroup({ group, code })),
  )
}

export function getGroupReceipts(
  context: ClientContext,
  { chat, localId }: MessageKey,
): Promise<GroupReceipts> {
  return context.request(async ({ accounts, store }) => {
    const message = await store.read((tx) => tx.get('messages', [chat, localId]))
    if (!message) throw new InvalidError('the message is not on this device')
    if (!message.messageRef) throw new NotSentYetError()
    const seq = BigInt(message.messageRef.seq)
    const { recipients, deliveredTo, readBy } = await accounts.getGroupReceipts({
      group: chat,
      seq,
    })
    return { recipients, deliveredTo, readBy }
  })
}

/** Fetches a group now, instead of waiting for its turn in the queue. */
async function refresh(login: Login, id: string): Promise<void> {
  const fetch = await login.store.write(async (tx) => {
    await queueFetch(tx, 'group', id, { isUrgent: true, isOutdated: true })
    return tx.get('fetches', ['group', id])
  })
  if (!fetch) throw new ServerError(Code.NOT_FOUND, 'no such group', 0)
  await fetchGroup(login, fetch)
}

async function storeJoined(login: Login, id: string, response: WireGroup): Promise<Group> {
  // The address says whether the group is encrypted, so the server must not choose it.
  const group = { ...response, group: id }
  const keyring = await login.loadKeyring?.()
  return login.store.write(async (tx) => {
    await storeMembership(tx, group, Date.now())
    await storeGroup(tx, group, undefined, Date.now())
    await keyring?.applyMembers(tx, id)
    return new Views(tx).group(id)
  })
}
