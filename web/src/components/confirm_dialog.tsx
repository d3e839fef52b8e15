import { type ReactNode, useEffect, useRef } from 'react'
import { attempt } from '../attempt'
import { strings } from '../i18n'

export interface DialogAction {
  text: string
  isDestructive?: boolean
  onPress: () => unknown
}

/** A modal dialog that closes after any action. The cancel button comes last. */
export function ConfirmDialog(props: {
  title: string
  text?: string
  actions: DialogAction[]
  cancelLabel?: string
  children?: ReactNode
  onClose: () => void
}): ReactNode {
  const { title, text, actions, cancelLabel = strings.cancel, children, onClose } = props
  const dialog = useRef<HTMLDialogElement>(null)
  const cancelButton = useRef<HTMLButtonElement>(null)
  useEffect(() => {
    dialog.current?.showModal()
    cancelButton.current?.focus()
  }, [])
  const close = (): void => dialog.current?.close()
  return (
    <dialog ref={dialog} className="modal" aria-label={title} onClose={onClose}>
      <h2>{title}</h2>
      {text && <p>{text}</p>}
      {children}
      {actions.map(({ text, isDestructive, onPress }) => (
        <button
          key={text}
          type="button"
          className={`button wide ${isDestructive ? 'danger' : ''}`}
          onClick={() => {
            close()
            attempt(onPress)
          }}
        >
          {text}
        </button>
      ))}
      <button ref={cancelButton} type="button" className="button wide" onClick={close}>
        {cancelLabel}
      </button>
    </dialog>
  )
}
