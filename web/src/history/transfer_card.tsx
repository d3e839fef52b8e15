/** A card below the chat list that guides the user through a history transfer. */

import { type ReactNode, useId } from 'react'
import { Code, type HistoryTransfer, type Roost } from 'roost-sdk-js'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { useRoost } from '../hooks'
import { strings } from '../i18n/history'

interface Step {
  title: string
  text?: string
  /** Label of the button that declines, stops or closes the transfer. */
  dismiss: string
  primary?: { label: string; run: (roost: Roost) => Promise<void> }
}

export function TransferCard({ transfer }: { transfer: HistoryTransfer }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const titleId = useId()
  const { id, state, digits, progress } = transfer
  const { title, text, dismiss, primary } = describe(transfer)
  const button = (label: string, className: string, run: (roost: Roost) => Promise<void>) => (
    <button
      key={label}
      type="button"
      className={className}
      disabled={action.isBusy}
      // The second click of a double click must not answer the next question.
      onClick={({ detail }) => detail < 2 && action.run(() => run(roost))}
    >
      {label}
    </button>
  )
  return (
    <section className="notice-card" aria-labelledby={titleId}>
      <div role="status">
        <h2 id={titleId}>{title}</h2>
        {text && <p>{text}</p>}
        {digits && progress === 0 && (
          <p className="code" dir="ltr">
            {digits.slice(0, 3)} {digits.slice(3)}
          </p>
        )}
      </div>
      {primary && transfer.isContested && !transfer.isAuthenticated && (
        <p className="warning">{strings.contested}</p>
      )}
      {state === 'transferring' && <progress value={progress} aria-labelledby={titleId} />}
      <ErrorMessage text={action.error} />
      <footer>
        {primary && button(primary.label, 'button primary', primary.run)}
        {button(dismiss, 'button', (roost) => roost.dismissHistory(id))}
      </footer>
    </section>
  )
}

function describe(transfer: HistoryTransfer): Step {
  const { id, isSender, state, receiverName, isAuthenticated } = transfer
  const confirmHint = isSender ? strings.chatsReleased : strings.confirmOnBoth
  switch (state) {
    case 'requested':
      if (!isSender)
        return { title: strings.getChats, text: strings.getChatsHint, dismiss: strings.skip }
      return {
        title: strings.sendChatsQuestion(receiverName),
        text: strings.sendChatsHint,
        dismiss: strings.doNotSend,
        primary: {
          label: isAuthenticated ? strings.sendChats : strings.continue,
          run: (roost) => roost.approveHistory(id),
        },
      }
    case 'offered':
      return {
        title: strings.waitingFor(receiverName),
        text: strings.keepOpen,
        dismiss: strings.cancel,
      }
    case 'verifying':
      return {
        title: strings.compareDigits,
        text: strings.compareDigitsHint,
        dismiss: strings.digitsDiffer,
        primary: { label: strings.digitsMatch, run: (roost) => roost.confirmHistory(id) },
      }
    case 'transferring':
      return {
        title: isSender ? strings.sendingChats(receiverName) : strings.receivingChats,
        text: transfer.progress === 0 && !isAuthenticated ? confirmHint : strings.keepOpen,
        dismiss: strings.stop,
      }
    case 'done':
      return {
        title: isSender ? strings.chatsSent(receiverName) : strings.chatsReceived,
        dismiss: strings.close,
      }
    case 'canceled':
    case 'failed': {
      return {
        title: state === 'failed' ? strings.transferFailed : strings.transferStopped,
        text: endReason(transfer),
        dismiss: strings.close,
        primary:
          isSender || transfer.hasLinkSecret
            ? undefined
            : { label: strings.tryAgain, run: (roost) => roost.requestHistory() },
      }
    }
  }
}

function endReason({
  isSender,
  state,
  errorCode,
  isStoreFull,
  hasLinkSecret,
}: HistoryTransfer): string {
  if (state === 'canceled')
    return isSender ? strings.sendingStoppedHint : strings.transferStoppedHint
  if (isStoreFull) return strings.storageFullHint
  if (errorCode === Code.QUEUE_FULL || errorCode === Code.TOO_LARGE)
    return strings.transferOverLimit
  return hasLinkSecret ? strings.qrTransferFailedHint : strings.transferFailedHint
}
