import type { ReactNode } from 'react'
import { useQuery } from '../hooks'
import { formatPeriod, strings } from '../i18n'

/** Tells the user who can read their messages, and whether the server retains them. */
export function PrivacyNotice(): ReactNode {
  const historyMs = useQuery(
    'server history',
    (roost) => roost.getServerHistoryMs(),
    ({ type }) => type === 'connection' || type === 'changed',
  )
  return (
    strings.notEncrypted + (historyMs ? ` ${strings.serverHistory(formatPeriod(historyMs))}` : '')
  )
}
