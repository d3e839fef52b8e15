import type { ReactNode } from 'react'
import type { Encryption } from 'roost-sdk-js'
import { useAccount } from '../hooks'
import { formatPeriod, strings } from '../i18n'

/**
 * Tells the user who can read the messages of a chat, or without `encryption`, of their account,
 * and whether the server retains them.
 */
export function PrivacyNotice({ encryption }: { encryption?: Encryption }): ReactNode {
  const { serverHistoryMs, isEncrypted } = useAccount() ?? {}
  if (encryption === 'on' || encryption === 'newKey') return strings.encrypted
  if (isEncrypted && (encryption ?? 'unknown') === 'unknown') return strings.encryptionIsShown
  const history = serverHistoryMs ? ` ${strings.serverHistory(formatPeriod(serverHistoryMs))}` : ''
  return strings.notEncrypted + history
}
