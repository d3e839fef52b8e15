/** The message composer. Drafts are stored, so they survive a reload. */

import {
  type ClipboardEvent,
  type FormEvent,
  type KeyboardEvent,
  type ReactNode,
  useEffect,
  useLayoutEffect,
  useRef,
  useState,
} from 'react'
import { flushSync } from 'react-dom'
import { type ChatView, getText, isStoreFull, type Roost } from 'roost-client'
import { IconButton } from '../components/icon'
import { ErrorMessage } from '../components/panel'
import { previewText } from '../excerpt'
import { useDisplayName, useRoost } from '../hooks'
import { strings } from '../i18n'
import { errorMessage } from '../i18n/error_messages'
import { type Attachments, AttachmentTray, type PendingAttachment } from './attachment_tray'
import type { ComposerMode } from './composer_mode'
import { loadEditDraft, saveEditDraft, useDraft } from './draft'
import { EmojiButton } from './emoji_picker'

/** Idle time after the last keystroke before the typing indicator stops. */
const TYPING_IDLE_MS = 5_000

/** The text and files that the user submitted together. */
interface Submission {
  text: string
  files: PendingAttachment[]
  mode?: ComposerMode
}

export function Composer(props: {
  chat: ChatView
  name: string
  attachments: Attachments
  mode?: ComposerMode
  onDone: () => void
}): ReactNode {
  const { chat, name, attachments, mode, onDone } = props
  const roost = useRoost()
  const [draft, saveDraft] = useDraft(chat, (oldText, newText) => {
    // Never overwrite text that was typed in this tab.
    if (mode?.type !== 'edit' && inFlight.current.length === 0)
      setText((current) => (current === oldText ? newText : current))
  })
  const [text, setText] = useState(() =>
    mode?.type === 'edit'
      ? (loadEditDraft(roost, chat.id)?.text ?? getText(mode.message.content))
      : draft,
  )
  const [error, setError] = useState('')
  const textarea = useRef<HTMLTextAreaElement>(null)
  // Submissions that are still being stored. Text is removed from the input only after it is
  // stored, so it cannot be lost. The user can keep typing and sending in the meantime.
  const inFlight = useRef<Submission[]>([])
  const notifyTyping = useTypingNotifier(chat.id)
  const hasFinePointer = !matchMedia('(pointer: coarse)').matches

  const files = mode?.type === 'edit' ? [] : attachments.files.filter((file) => !file.isSending)
  const hasFiles = files.length > 0
  const isTrayShown = attachments.files.length > 0 && mode?.type !== 'edit'
  const canSubmit = hasFiles || text.trim() !== ''

  useEffect(() => {
    if (hasFiles && hasFinePointer) textarea.current?.focus()
  }, [hasFiles, hasFinePointer])
  useEffect(() => {
    // The embedded `<roost-chat>` element must not steal focus from a host page that has just
    // loaded.
    if (mode || (hasFinePointer && (!IS_EMBEDDED || navigator.userActivation.isActive)))
      textarea.current?.focus()
  }, [mode, hasFinePointer])
  // biome-ignore lint/correctness/useExhaustiveDependencies: moves the caret only on mount
  useEffect(() => textarea.current?.setSelectionRange(text.length, text.length), [])
  // biome-ignore lint/correctness/useExhaustiveDependencies: the height depends on the text
  useLayoutEffect(() => void (textarea.current && fitHeight(textarea.current)), [text])

  const unsubmittedText = (text: string): string =>
    inFlight.current.reduce((rest, submission) => stripPrefix(rest, submission.text), text)
  const handleChange = (text: string): void => {
    setText(text)
    if (mode?.type === 'edit')
      saveEditDraft(roost, chat.id, { sortKey: mode.message.sortKey, text })
    else saveDraft(unsubmittedText(text))
    notifyTyping(text !== '')
  }
  const sendAll = async (): Promise<void> => {
    for (const submission of inFlight.current) {
      await sendSubmission(roost, chat.id, submission, attachments.remove)
      // Flush synchronously: a keystroke before the next render would bring the old text back.
      flushSync(() => setText((current) => stripPrefix(current, submission.text)))
      submission.text = ''
      if (submission.mode) onDone()
    }
  }
  const submit = (event?: FormEvent): void => {
    event?.preventDefault()
    const isFirst = inFlight.current.length === 0
    const submission = { text: unsubmittedText(text), files, mode: isFirst ? mode : undefined }
    if (!submission.text.trim() && files.length === 0) return
    inFlight.current.push(submission)
    attachments.setSending(files, true)
    saveDraft(undefined)
    notifyTyping(false)
    textarea.current?.focus()
    if (!isFirst) return
    setError('')
    sendAll()
      .catch((error: unknown) => {
        console.error(error)
        setError(hasFiles && isStoreFull(error) ? strings.noSpaceForFile : errorMessage(error))
      })
      .finally(() => {
        for (const { files } of inFlight.current.splice(0)) attachments.setSending(files, false)
      })
  }
  const handleKeyDown = (event: KeyboardEvent): void => {
    if (event.key === 'Escape') onDone()
    // On touch devices, Enter inserts a line break.
    if (
      event.key === 'Enter' &&
      !event.shiftKey &&
      !event.nativeEvent.isComposing &&
      hasFinePointer
    ) {
      event.preventDefault()
      submit()
    }
  }
  const handlePaste = (event: ClipboardEvent): void => {
    const { files, types } = event.clipboardData
    // Prefer text over files, because office applications also put an image of the copied text on
    // the clipboard.
    if (files.length === 0 || types.includes('text/plain')) return
    event.preventDefault()
    attachments.add(files)
  }
  /** Inserts an emoji at the caret. */
  const insertEmoji = (emoji: string): void => {
    const { selectionStart = text.length, selectionEnd = text.length } = textarea.current ?? {}
    handleChange(text.slice(0, selectionStart) + emoji + text.slice(selectionEnd))
    const caret = selectionStart + emoji.length
    requestAnimationFrame(() => {
      textarea.current?.focus()
      textarea.current?.setSelectionRange(caret, caret)
    })
  }
  const label = hasFiles ? strings.caption : strings.messagePlaceholder(name)
  return (
    <form className="composer" onSubmit={submit}>
      <div className="field">
        {mode?.type !== 'edit' && (
          <FilePickerButton icon="plus" label={strings.attach} onSelect={attachments.add} />
        )}
        <div className="wide">
          {mode && <ComposerContext mode={mode} onCancel={onDone} />}
          {isTrayShown && <AttachmentTray {...attachments} />}
          <ErrorMessage text={error || (attachments.hasSkippedFiles ? strings.emptyFile : '')} />
          <textarea
            ref={textarea}
            rows={1}
            aria-label={label}
            placeholder={label}
            dir="auto"
            value={text}
            onChange={(event) => handleChange(event.target.value)}
            onKeyDown={handleKeyDown}
            onPaste={handlePaste}
          />
        </div>
        {hasFinePointer && <EmojiButton onSelect={insertEmoji} />}
        {!hasFinePointer && !canSubmit && (
          <FilePickerButton
            icon="camera"
            label={strings.takePhoto}
            isCamera
            onSelect={attachments.add}
          />
        )}
      </div>
      <IconButton
        icon="send"
        type="submit"
        variant={canSubmit ? 'primary' : ''}
        label={mode?.type === 'edit' ? strings.saveEdit : strings.send}
        isDisabled={!canSubmit}
      />
    </form>
  )
}

const stripPrefix = (text: string, prefix: string): string =>
  text.startsWith(prefix) ? text.slice(prefix.length) : text

/** Sends a submission. The text becomes the caption of the last file. */
async function sendSubmission(
  roost: Roost,
  chat: string,
  { text, files, mode }: Submission,
  onStored: (files: PendingAttachment[]) => void,
): Promise<void> {
  if (mode?.type === 'edit')
    return roost.send(chat, { type: 'edit', text: text.trim(), target: mode.message })
  const options = { clearDraft: true }
  if (files.length === 0)
    return roost.send(chat, { type: 'text', text: text.trim(), replyTo: mode?.message }, options)
  for (const file of files) {
    const caption = file === files.at(-1) ? text.trim() : ''
    const replyTo = file === files[0] ? mode?.message : undefined
    const attachment = { ...(await file.ready), name: file.name, text: caption, replyTo }
    await roost.send(chat, { type: 'file', ...attachment }, options)
    onStored([file])
  }
}

/**
 * Returns a function that reports typing. The indicator times out on the recipient's side, so the
 * notification is repeated while the user keeps typing.
 */
function useTypingNotifier(chat: string): (isTyping: boolean) => void {
  const roost = useRoost()
  const notifiedAtMs = useRef(0)
  const timer = useRef<ReturnType<typeof setTimeout>>(undefined)
  return function notify(isTyping) {
    clearTimeout(timer.current)
    if (isTyping) timer.current = setTimeout(() => notify(false), TYPING_IDLE_MS)
    const shouldNotify = isTyping
      ? Date.now() - notifiedAtMs.current > TYPING_IDLE_MS
      : notifiedAtMs.current > 0
    if (!shouldNotify) return
    notifiedAtMs.current = isTyping ? Date.now() : 0
    roost.sendTyping(chat, isTyping)
  }
}

/** A button that opens the file picker or the camera. */
function FilePickerButton(props: {
  icon: string
  label: string
  isCamera?: boolean
  onSelect: (files: Iterable<File>) => void
}): ReactNode {
  const { icon, label, isCamera, onSelect } = props
  const input = useRef<HTMLInputElement>(null)
  const handleChange = ({ currentTarget }: FormEvent<HTMLInputElement>): void => {
    onSelect([...(currentTarget.files ?? [])])
    // Allow the same file to be selected again.
    currentTarget.value = ''
  }
  const inputProps = isCamera
    ? ({ accept: 'image/*', capture: 'environment' } as const)
    : { multiple: true }
  return (
    <>
      <IconButton icon={icon} label={label} onPress={() => input.current?.click()} />
      <input ref={input} type="file" hidden {...inputProps} onChange={handleChange} />
    </>
  )
}

function ComposerContext({
  mode,
  onCancel,
}: {
  mode: ComposerMode
  onCancel: () => void
}): ReactNode {
  const name = useDisplayName(mode.message.author)
  const title = mode.type === 'edit' ? strings.edit : mode.message.isOwn ? strings.you : name
  return (
    <div className="composer-context">
      <span className="quote">
        <b dir="auto">{title}</b>
        <span className="truncate" dir="auto">
          {previewText(mode.message.content)}
        </span>
      </span>
      <IconButton icon="close" label={strings.cancel} onPress={onCancel} />
    </div>
  )
}

/** Auto-sizes the textarea in browsers without `field-sizing`. */
function fitHeight(textarea: HTMLTextAreaElement): void {
  if (CSS.supports('field-sizing', 'content')) return
  textarea.style.blockSize = '0'
  textarea.style.blockSize = `${textarea.scrollHeight}px`
}
