import { type ReactNode, useState } from 'react'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { ConfirmDialog } from '../components/confirm_dialog'
import { describeError } from './api'

/** A button that asks before it makes a change, and shows why the change failed. */
export function Action(props: {
  verb: string
  subject: string
  /** Completes the button's label, if its place does not name the subject. */
  showsSubject?: boolean
  consequence: string
  isDestructive?: boolean
  isDisabled?: boolean
  change: () => Promise<unknown>
}): ReactNode {
  const { verb, subject, consequence, isDestructive, change } = props
  // Keep the question as it was asked, because the next poll may change what this button does.
  const [question, setQuestion] = useState<ReactNode>()
  const { isBusy, error, run } = useAsyncAction(describeError)
  const onPress = (): void => run(async () => void (await change()))
  const dialog = (
    <ConfirmDialog
      title={`${verb} ${subject}?`}
      text={consequence}
      actions={[{ text: verb, isDestructive, onPress }]}
      cancelLabel="Cancel"
      onClose={() => setQuestion(undefined)}
    />
  )
  return (
    <div className="action">
      <button
        type="button"
        className={`button small ${isDestructive ? 'danger' : ''}`}
        aria-label={`${verb} ${subject}`}
        disabled={isBusy || props.isDisabled}
        onClick={() => setQuestion(dialog)}
      >
        {verb} {props.showsSubject && subject}
      </button>
      <ErrorMessage text={error} />
      {question}
    </div>
  )
}
