import type { ReactNode } from 'react'
import type { CallEntry, Message } from 'roost-sdk-js'
import { Icon } from '../components/icon'
import { isMissed, previewText } from '../excerpt'
import { formatDuration, strings } from '../i18n'

/** The content of a call's bubble. */
export function CallBody(props: { message: Message; call: CallEntry; children: ReactNode }) {
  const { message, call, children } = props
  const wasMissed = !message.isOwn && isMissed(call)
  return (
    <div className={wasMissed ? 'call-entry missed' : 'call-entry'}>
      <Icon name={call.isVideo ? 'video' : 'call'} />
      <p>
        <b>{previewText(message.content, !message.isOwn)}</b>
        {call.durationMs
          ? formatDuration(call.durationMs)
          : call.outcome && !wasMissed && strings.callOutcomes[call.outcome]}
        {children}
      </p>
    </div>
  )
}
