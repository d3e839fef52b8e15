/** The icon for an outgoing message's delivery status. */

import type { ReactNode } from 'react'
import type { DeliveryStatus } from 'roost-sdk-js'
import { strings } from '../i18n'

const STATUS_TICKS: Record<
  DeliveryStatus['type'],
  { icon: string; variant: string; label: string } | undefined
> = {
  queued: { icon: 'tick-clock', variant: 'clock', label: strings.notSentYet },
  accepted: { icon: 'tick-single', variant: 'single', label: strings.accepted },
  delivered: { icon: 'tick-double', variant: '', label: strings.delivered },
  read: { icon: 'tick-read', variant: 'read', label: strings.read },
  expired: undefined,
  unknown: undefined,
  rejected: undefined,
}

export function StatusTick({ status }: { status: DeliveryStatus | undefined }): ReactNode {
  const tick = status && STATUS_TICKS[status.type]
  if (!tick) return null
  return (
    <svg className={`tick ${tick.variant}`} role="img" aria-label={tick.label}>
      <use href={`#${tick.icon}`} />
    </svg>
  )
}
