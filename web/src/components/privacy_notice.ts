import type { ReactNode } from 'react'
import { useAccount } from '../hooks'
import { formatPeriod, strings } from '../i18n'

/** Tells the user who can read their messages, and whether the server retains them. */
export function PrivacyNotice(): ReactNode {
  const historyMs = useAccount()?.serverHistoryMs
  return (
    strings.notEncrypted + (historyMs ? ` ${strings.serverHistory(formatPeriod(historyMs))}` : '')
  )
}
