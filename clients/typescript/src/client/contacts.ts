/**
 * The contact list, blocking and reports. The methods of `Roost` with the same names document the
 * behavior.
 */

import { ServerError } from '../accounts.js'
import { changeState, flagAfter } from '../core/chat_state.js'
import { toReportedMessage } from '../core/reports.js'
import {
  type CachedProfile,
  type Message,
  PRESENCE_HIDDEN,
  updateProfile,
  type WriteTransaction,
} from '../core/store.js'
import type { FoundContact } from '../gen/roost/accounts/v1/accounts_pb.js'
import { Subscription } from '../gen/roost/v1/messaging_pb.js'
import type { ClientContext } from './context.js'

/** Thrown if `Roost.findContacts` is interrupted, usually by the user's lookup budget. */
export class IncompleteLookupError extends ServerError {
  override name = 'IncompleteLookupError'
  constructor(
    { code, message, retryAfterMs, isRetryable }: ServerError,
    /** The result for the numbers that were looked up. */
    readonly found: FoundContact[],
    /** The other numbers. */
    readonly remaining: string[],
  ) {
    super(code, message, retryAfterMs, isRetryable)
  }
}

/** Maximum number of phone numbers per lookup request. */
const PHONES_MAX = 1_000

export async function findContacts(
  context: ClientContext,
  phones: string[],
  country: string,
): Promise<FoundContact[]> {
  const contacts: FoundContact[] = []
  for (let offset = 0; offset < phones.length; offset += PHONES_MAX) {
    const request = { phones: phones.slice(offset, offset + PHONES_MAX), country }
    try {
      contacts.push(...(await context.accounts.findContacts(request)).contacts)
    } catch (error) {
      if (offset === 0 || !(error instanceof ServerError)) throw error
      throw new IncompleteLookupError(error, contacts, phones.slice(offset))
    }
  }
  return contacts
}

export async function setBlocked(
  context: ClientContext,
  user: string,
  isBlocked: boolean,
): Promise<void> {
  await context.accounts.setBlocked({ user, blocked: isBlocked })
  await context.update([user], (tx) => updateProfile(tx, user, { isBlocked }))
  if (!isBlocked) return context.presence.request(user)
  context.presence.forget(user)
  // The server has already told the blocked user that we are offline, but an online presence
  // that this session sent during the call could arrive after that. Events within a session stay
  // in order, so sending an offline presence now corrects that.
  context.presence.send(false, user)
}

export async function report(
  context: ClientContext,
  target: string | Message,
  reason: string,
): Promise<void> {
  const subject =
    typeof target === 'string'
      ? { user: target }
      : { user: target.author, message: toReportedMessage(target) }
  await context.accounts.report({ id: crypto.randomUUID(), reason, ...subject })
}

export async function setPresenceShared(
  context: ClientContext,
  user: string,
  isShared: boolean,
): Promise<void> {
  if (!isShared) context.presence.send(false, user)
  const { contacts } = await context.accounts.listContacts({})
  const { name = '', groups = [], isListed } = contacts.find((it) => it.user === user) ?? {}
  await context.accounts.subscribe({
    user,
    action: isShared ? Subscription.SUBSCRIBED : Subscription.UNSUBSCRIBED,
  })
  // An entry in the contact list would give a stranger the rights of a contact.
  const chat = await context.store.read((tx) => tx.get('chats', user))
  if (!isShared && !isListed && !chat?.state?.accepted?.isSet) return
  const otherGroups = groups.filter((group) => group !== PRESENCE_HIDDEN)
  await context.accounts.setContact({
    user,
    name,
    groups: isShared ? otherGroups : [...otherGroups, PRESENCE_HIDDEN],
  })
}

export async function setContactName(
  context: ClientContext,
  user: string,
  name: string,
): Promise<void> {
  const { contacts } = await context.accounts.listContacts({})
  const groups = contacts.find((contact) => contact.user === user)?.groups
  await context.accounts.setContact({ user, name, groups })
  await context.updateAndSend(user, async (tx) => {
    await updateProfile(tx, user, { contactName: name })
    await setAccepted(tx, user, true)
  })
}

export async function removeContact(context: ClientContext, user: string): Promise<void> {
  await context.accounts.setContact({ user, removed: true })
  await context.updateAndSend(user, async (tx) => {
    await updateProfile(tx, user, { contactName: '' })
    await setAccepted(tx, user, false)
  })
}

export async function getContacts(context: ClientContext): Promise<CachedProfile[]> {
  const profiles = await context.store.read((tx) => tx.scan('profiles'))
  const contacts = profiles.filter(({ isContact }) => isContact)
  for (const contact of contacts) context.profiles.fetchIfStale(contact.id, contact)
  return contacts
}

/** Makes a user a contact or not, on all devices. Either way, they are no longer a stranger. */
async function setAccepted(tx: WriteTransaction, id: string, isSet: boolean): Promise<void> {
  const chat = (await tx.get('chats', id)) ?? { id, timestampMs: 0, unread: 0, isHidden: true }
  await changeState(tx, chat, {
    accepted: await flagAfter(tx, chat.state?.accepted, isSet, Date.now()),
  })
  tx.put('chats', chat)
}
