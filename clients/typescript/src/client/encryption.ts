/**
 * The state of end-to-end encryption, and the verification of other users. The methods of `Roost`
 * with the same names document the behavior.
 */

import { canEncrypt } from '../core/encryption.js'
import { InvalidError } from '../core/errors.js'
import { isAddress, isGroup } from '../core/ids.js'
import type { WriteTransaction } from '../core/store.js'
import type { Encryption, SafetyNumber } from '../core/types.js'
import type { Keyring } from '../encryption/keyring.js'
import type { ClientContext } from './context.js'

export async function getEncryption(context: ClientContext, chat: string): Promise<Encryption> {
  const stored = async () => (await context.view((views) => views.chat(chat))).encryption
  if ((await stored()) === 'unknown' && isAddress(chat)) await fetchKeys(context, chat)
  return stored()
}

export async function approveEncryptionChange(
  context: ClientContext,
  chat: string,
  encryption: Encryption,
): Promise<void> {
  if (canEncrypt(context.login().account, chat) && isAddress(chat))
    await changeTrust(context, chat, (keyring, tx) => keyring.approve(tx, chat, encryption))
}

export async function getSafetyNumber(
  context: ClientContext,
  user: string,
): Promise<SafetyNumber | undefined> {
  if (!canVerify(context, user)) return undefined
  const keyring = await fetchKeys(context, user)
  return context.update(undefined, (tx) => keyring.safetyNumber(tx, user))
}

export async function setVerified(
  context: ClientContext,
  user: string,
  digits?: string,
): Promise<boolean> {
  if (!canVerify(context, user))
    throw new InvalidError('only an encrypted account can verify a user')
  return changeTrust(context, user, (keyring, tx) => keyring.verify(tx, user, digits))
}

const canVerify = (context: ClientContext, user: string): boolean =>
  canEncrypt(context.login().account, user) && isAddress(user) && !isGroup(user)

async function fetchKeys(context: ClientContext, chat: string): Promise<Keyring> {
  const keyring = (await context.encryptor()).createKeyring()
  await context.request((login) => keyring.fetchKeys(login, chat))
  context.broadcast({ type: 'flush', chat })
  return keyring
}

/** Makes a change that may resume paused chats. */
async function changeTrust<Result>(
  context: ClientContext,
  chat: string,
  change: (keyring: Keyring, tx: WriteTransaction) => Promise<Result>,
): Promise<Result> {
  const keyring = (await context.encryptor()).createKeyring()
  const [result, resumed] = await context.update(
    chat,
    async (tx) => [await change(keyring, tx), await keyring.resumeChats(tx)] as const,
  )
  for (const chat of resumed) context.broadcast({ type: 'flush', chat })
  return result
}
