/** Panel for reporting a person or a message to the moderators. */

import { type FormEvent, type ReactNode, useState } from 'react'
import { setBlocked } from '../chat_actions'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { ConfirmDialog } from '../components/confirm_dialog'
import { Panel } from '../components/panel'
import { UserRow } from '../components/row'
import { useMessagesById, useProfile, useRoost } from '../hooks'
import { strings } from '../i18n'
import { chatPath, navigateBack } from '../routes'
import { Preview } from './forward'

/** Reports the message with `localId`, or else the person whose chat this is. */
export function ReportPanel({ chat, localId }: { chat: string; localId?: number }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [reason, setReason] = useState('')
  const [blocks, setBlocks] = useState(false)
  const [isSent, setSent] = useState(false)
  const current = useMessagesById(chat, localId ? [localId] : [])?.[0]
  // Keep what the user saw, even if the author edits or deletes it in the meantime.
  const [message, setMessage] = useState(current)
  if (current && !message) setMessage(current)
  const target = localId ? message : chat
  const user = message?.author ?? chat
  const isBlocked = useProfile(user)?.isBlocked
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    if (!target) return
    action.run(async () => {
      if (blocks) await setBlocked(roost, user, true)
      await roost.report(user, reason, message)
      setSent(true)
    })
  }
  return (
    <Panel title={localId ? strings.reportMessage : strings.reportPerson} backTo={chatPath(chat)}>
      {localId ? (
        <div>{message && <Preview message={message} />}</div>
      ) : (
        <ul className="rows">
          <UserRow id={chat} />
        </ul>
      )}
      <section>
        <h2 className="section-title">{strings.reportReason}</h2>
        <ul className="rows">
          {Object.entries(strings.reportReasons).map(([value, label]) => (
            <Choice
              key={value}
              type="radio"
              label={label}
              isChecked={reason === value}
              onChange={() => setReason(value)}
            />
          ))}
        </ul>
      </section>
      {(blocks || !isBlocked) && (
        <ul className="rows">
          <Choice
            type="checkbox"
            label={strings.alsoBlock}
            isChecked={blocks}
            onChange={() => setBlocks(!blocks)}
          />
        </ul>
      )}
      <p className="footnote">{localId ? strings.reportMessageHint : strings.reportPersonHint}</p>
      <form className="fields" onSubmit={submit}>
        <ErrorMessage text={action.error} />
        <button
          type="submit"
          className="button danger wide"
          disabled={!reason || !target || action.isBusy}
        >
          {strings.sendReport}
        </button>
      </form>
      {isSent && (
        <ConfirmDialog
          title={strings.reportSent}
          text={strings.reportSentHint}
          actions={[]}
          cancelLabel={strings.close}
          onClose={() => navigateBack(chatPath(chat))}
        />
      )}
    </Panel>
  )
}

function Choice(props: {
  type: 'radio' | 'checkbox'
  label: string
  isChecked: boolean
  onChange: () => void
}): ReactNode {
  const { type, label, isChecked, onChange } = props
  return (
    <li>
      <label className="row choice">
        <span>{label}</span>
        <input
          className="check"
          type={type}
          name={`report-${type}`}
          checked={isChecked}
          onChange={onChange}
        />
      </label>
    </li>
  )
}
