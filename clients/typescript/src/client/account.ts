/**
 * The account and its devices. The methods of `Roost` with the same names document the behavior.
 */

import { base64Encode } from '@bufbuild/protobuf/wire'
import { InvalidError } from '../core/errors.js'
import { setMetadata } from '../core/store.js'
import type { DeviceList, LinkCode, PushService } from '../core/types.js'
import { PushService as WireService } from '../gen/roost/accounts/v1/accounts_pb.js'
import type { ClientContext } from './context.js'
import { toDeviceName } from './sign_in.js'

/** Longer than a link code's lifetime, because this device may be offline when the code is used. */
const LINK_SECRET_TTL_MS = 15 * 60_000

const PUSH_SERVICES: Record<PushService, WireService> = {
  disabled: WireService.UNSPECIFIED,
  fcm: WireService.FCM,
  apns: WireService.APNS,
  web: WireService.WEB,
  webhook: WireService.WEBHOOK,
}

export function deleteAccount(context: ClientContext, lock: string): Promise<void> {
  return context.request(async ({ account, accounts }) => {
    await accounts.deleteAccount({ user: account.user, lock })
    await context.wipe(account)
  })
}

export async function setRegistrationLock(
  context: ClientContext,
  lock: string,
  current: string,
): Promise<void> {
  await context.request(({ accounts }) => accounts.setRegistrationLock({ lock, current }))
}

export function createLinkCode(context: ClientContext): Promise<LinkCode> {
  return context.request(async ({ accounts, store }) => {
    const { code, validMs } = await accounts.createLinkCode({})
    const secret = crypto.getRandomValues(new Uint8Array(32))
    const expiresAtMs = Date.now() + LINK_SECRET_TTL_MS
    await store.write(async (tx) => setMetadata(tx, 'linkSecret', { secret, expiresAtMs }))
    return { code, validMs: Number(validMs), linkSecret: base64Encode(secret, 'url') }
  })
}

export async function listDevices(context: ClientContext): Promise<DeviceList> {
  const list = await context.request(({ accounts }) => accounts.listDevices({}))
  const devices = list.devices.map(({ device: number, name, lastSeenDay, isCaller }) => ({
    number,
    name,
    lastSeenDay,
    isCurrent: isCaller,
  }))
  return { devices, hasRegistrationLock: list.hasRegistrationLock }
}

export async function renameDevice(
  context: ClientContext,
  name: string,
  newName: string,
): Promise<void> {
  await context.request(({ accounts }) =>
    accounts.renameDevice({ name, newName: toDeviceName(newName) }),
  )
}

export async function removeDevice(
  context: ClientContext,
  device: number,
  wipe: boolean,
): Promise<void> {
  await context.request(({ accounts }) => accounts.removeDevice({ device, wipe }))
}

export async function setPushTarget(
  context: ClientContext,
  name: PushService,
  token: string,
): Promise<void> {
  const service = PUSH_SERVICES[name]
  if (service === undefined) throw new InvalidError('unknown push service')
  await context.request(({ accounts }) => accounts.setPushTarget({ service, token }))
}
