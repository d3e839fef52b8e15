/**
 * Profiles, the contact list, blocking and reports. The methods of `Roost` with the same names
 * document the behavior.
 */

import { changeState, flagAfter } from '../core/chat_state.js'
import { IncompleteLookupError, InvalidError, ServerError } from '../core/errors.js'
import { queueFetch, storeAvatar, storeProfile } from '../core/fetches.js'
import { safeThumbnail } from '../core/image_headers.js'
import { getOrCreateChat } from '../core/messages.js'
import { toReportedMessage } from '../core/reports.js'
import { PRESENCE_HIDDEN, updateProfile, type WriteTransaction } from '../core/store.js'
import type { Avatar, Message, Profile, ProfilePatch } from '../core/types.js'
import { Subscription } from '../gen/roost/v1/messaging_pb.js'
import type { ClientContext } from './context.js'
import { withRequestId } from './request_ids.js'

/** Maximum number of phone numbers per lookup request. */
const PHONES_MAX = 1_000
/** The server's limit. It drops a much larger request without a usable error. */
const AVATAR_BYTES_MAX = 64 << 10

export function setProfile(context: ClientContext, patch: ProfilePatch): Promise<void> {
  return context.request(async ({ account: { user }, accounts, store }) => {
    const { name, contactsOnly, isUnlisted } = patch
    await accounts.updateProfile({
      name,
      contactsOnly,
      isUnlisted,
      avatar: toWireAvatar(patch.avatar),
    })
    // The server normalizes the name. If it cannot be read now, it is fetched later.
    const { profiles } = await accounts
      .getProfiles({ users: [user] })
      .catch(() => ({ profiles: undefined }))
    await store.write(async (tx) => {
      const profile = profiles?.[user]
      if (profile && patch.avatar)
        await storeAvatar(tx, user, { ...profile, avatar: patch.avatar.bytes })
      if (profile) await storeProfile(tx, user, profile, Date.now())
      // This also discards an older response that is still in flight.
      await queueFetch(tx, 'profile', user, { isOutdated: true })
    })
  })
}

export function toWireAvatar(
  avatar?: Avatar,
): { avatar: Uint8Array; avatarType: string } | undefined {
  if (avatar && !(avatar.bytes?.length <= AVATAR_BYTES_MAX))
    throw new InvalidError('an avatar must have `bytes` of at most 64 KiB')
  // Other devices would discard it.
  if (avatar?.bytes.length && !safeThumbnail(avatar.bytes))
    throw new InvalidError('an avatar must be a still image of at most 1,024 × 1,024 pixels')
  return avatar && { avatar: avatar.bytes, avatarType: avatar.mimeType }
}

export function getProfilesWith(
  context: ClientContext,
  flag: 'isContact' | 'isBlocked',
): Promise<Profile[]> {
  return context.view(async (views) => {
    const rows = (await views.tx.scan('profiles')).filter((row) => row[flag])
    return Promise.all(rows.map((row) => views.toProfile(row)))
  })
}

export function findContacts(
  context: ClientContext,
  phones: string[],
  country: string,
): Promise<Map<string, string>> {
  return context.request(async ({ accounts }) => {
    const found = new Map<string, string>()
    for (let offset = 0; offset < phones.length; offset += PHONES_MAX) {
      const request = { phones: phones.slice(offset, offset + PHONES_MAX), country }
      try {
        for (const { phone, user } of (await accounts.findContacts(request)).contacts)
          found.set(phone, user)
      } catch (error) {
        if (offset === 0 || !(error instanceof ServerError)) throw error
        throw new IncompleteLookupError(
          error.message,
          found,
          phones.slice(offset),
          error.retryAfterMs,
        )
      }
    }
    return found
  })
}

export async function setBlocked(
  context: ClientContext,
  user: string,
  isBlocked: boolean,
): Promise<void> {
  await context.request(async ({ accounts, store }) => {
    await accounts.setBlocked({ user, blocked: isBlocked })
    await store.write((tx) => updateProfile(tx, user, { isBlocked }))
  })
  if (!isBlocked) return context.presence.request(user)
  context.presence.forget(user)
  context.emit({ type: 'presence', user, isOnline: false })
  // The server has already told the blocked user that we are offline, but an online presence
  // that this session sent during the call could arrive after that. Events within a session stay
  // in order, so sending an offline presence now corrects that.
  context.presence.send(false, user)
}

export function report(
  context: ClientContext,
  user: string,
  reason: string,
  message?: Message,
): Promise<void> {
  return context.request(async (login) => {
    if (message && message.author !== user) throw new InvalidError('the message has another author')
    const content = { user, reason, message: message && toReportedMessage(message) }
    const identity = ['report', user, reason, message?.chat, message?.localId, message?.text]
    await withRequestId(login, identity, (id) => login.accounts.report({ id, ...content }))
  })
}

export function subscribeToPresence(context: ClientContext, user: string): Promise<void> {
  return context.request(async ({ accounts }) => {
    await accounts.subscribe({ user, action: Subscription.SUBSCRIBE })
  })
}

export function setPresenceShared(
  context: ClientContext,
  user: string,
  isShared: boolean,
): Promise<void> {
  if (!isShared) context.presence.send(false, user)
  return context.request(async ({ accounts, store }) => {
    const { contacts } = await accounts.listContacts({})
    const { name = '', groups = [], isListed } = contacts.find((it) => it.user === user) ?? {}
    await accounts.subscribe({
      user,
      action: isShared ? Subscription.SUBSCRIBED : Subscription.UNSUBSCRIBED,
    })
    // An entry in the contact list would give a stranger the rights of a contact.
    const chat = await store.read((tx) => tx.get('chats', user))
    if (!isShared && !isListed && !chat?.state?.accepted?.isSet) return
    const otherGroups = groups.filter((group) => group !== PRESENCE_HIDDEN)
    await accounts.setContact({
      user,
      name,
      groups: isShared ? otherGroups : [...otherGroups, PRESENCE_HIDDEN],
    })
  })
}

export async function setContactName(
  context: ClientContext,
  user: string,
  name: string,
): Promise<void> {
  await context.request(async ({ accounts, store }) => {
    const { contacts } = await accounts.listContacts({})
    const groups = contacts.find((contact) => contact.user === user)?.groups
    await accounts.setContact({ user, name, groups })
    await store.write((tx) => setContact(tx, user, name, true))
  })
  context.broadcast({ type: 'flush', chat: user })
}

export function removeContact(context: ClientContext, user: string): Promise<void> {
  return context.request(async ({ accounts, store }) => {
    await accounts.setContact({ user, removed: true })
    await store.write((tx) => setContact(tx, user, '', false))
  })
}

/** Makes a user a contact or not, on all devices. Either way, they are no longer a stranger. */
async function setContact(
  tx: WriteTransaction,
  id: string,
  contactName: string,
  isSet: boolean,
): Promise<void> {
  await updateProfile(tx, id, { contactName })
  const chat = await getOrCreateChat(tx, id)
  await changeState(tx, chat, {
    accepted: await flagAfter(tx, chat.state?.accepted, isSet, Date.now()),
  })
  tx.put('chats', chat)
}
