/** The message composer. Drafts are stored, so they survive a reload. */

import {
  type FormEvent,
  type KeyboardEvent,
  type ReactNode,
  type RefObject,
  Suspense,
  useEffect,
  useLayoutEffect,
  useRef,
  useState,
} from 'react'
import { flushSync } from 'react-dom'
import { type Attachment, type Chat, type Roost, StorageError } from 'roost-sdk-js'
import { ErrorMessage } from '../components/async_action'
import { IconButton } from '../components/icon'
import { onDemand } from '../components/on_demand'
import { previewText } from '../excerpt'
import { useConnection, useDisplayName, useRoost } from '../hooks'
import { strings } from '../i18n'
import { errorMessage } from '../i18n/error_messages'
import type { RecorderProps } from '../media/recorder'
import { type Attachments, AttachmentTray, type PendingAttachment } from './attachment_tray'
import type { ComposerMode } from './composer_mode'
import { loadEditDraft, saveEditDraft, useDraft } from './draft'
import { EmojiButton } from './emoji_picker'
import { FormattedText } from './formatted_text'
import { useMentions } from './mentions'

/** Idle time after the last keystroke before the typing indicator stops. */
const TYPING_IDLE_MS = 5_000
const DOUBLE_CLICK_MS = 400

const loadRecorder = () => import('../media/recorder')
const Recorder = onDemand(async () => (await loadRecorder()).Recorder, RecorderUnavailable)

function RecorderUnavailable({ onClose }: RecorderProps): ReactNode {
  useEffect(() => onClose(strings.reloadToRecord), [onClose])
  return null
}

/** The text and files that the user submitted together. */
interface Submission {
  text: string
  /** The text to send, with user ids in its mentions. */
  body: string
  files: PendingAttachment[]
  mode?: ComposerMode
}

export function Composer(props: {
  chat: Chat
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
    mode?.type === 'edit' ? (loadEditDraft(roost, chat.id)?.text ?? mode.message.text) : draft,
  )
  const [error, setError] = useState('')
  const [caret, setCaret] = useState(0)
  const [isRecording, setRecording] = useState(false)
  const submittedAtMs = useRef(0)
  const textarea = useRef<HTMLTextAreaElement>(null)
  // Submissions that are still being stored. Text is removed from the input only after it is
  // stored, so it cannot be lost. The user can keep typing and sending in the meantime.
  const inFlight = useRef<Submission[]>([])
  const notifyTyping = useTypingNotifier(chat.id)
  const hasFinePointer = !matchMedia('(pointer: coarse)').matches

  const files = mode?.type === 'edit' ? [] : attachments.files.filter((file) => !file.isSending)
  const hasFiles = files.length > 0
  const isTrayShown = attachments.files.length > 0 && mode?.type !== 'edit'
  // Saving an empty caption removes it.
  const mayBeEmpty = mode?.type === 'edit' && mode.message.content.type === 'file'
  const canSubmit = hasFiles || mayBeEmpty || text.trim() !== ''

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
  useLayoutEffect(() => {
    if (textarea.current) fitHeight(textarea.current)
  }, [text])

  const unsubmittedText = (text: string): string =>
    inFlight.current.reduce((rest, submission) => stripPrefix(rest, submission.text), text)
  const handleChange = (text: string): void => {
    setText(text)
    setCaret(textarea.current?.selectionStart ?? 0)
    if (mode?.type === 'edit')
      saveEditDraft(roost, chat.id, { localId: mode.message.localId, text })
    else saveDraft(unsubmittedText(text))
    notifyTyping(text !== '')
  }
  const sendAll = async (): Promise<void> => {
    for (const submission of inFlight.current) {
      // The submission stays in the composer, where the warning now appears.
      for (const { ready, hasLocationWarning } of submission.files)
        if ((await ready).mayHaveLocation && !hasLocationWarning) return saveDraft(submission.text)
      await sendSubmission(roost, chat.id, submission, attachments.remove)
      // Flush synchronously: a keystroke before the next render would bring the old text back.
      flushSync(() => setText((current) => stripPrefix(current, submission.text)))
      const sentText = submission.text
      submission.text = ''
      // The stored draft may be an earlier state of the text, which sending does not clear. If the
      // composer has closed meanwhile, it may instead be what the user typed next.
      const isOutdated =
        textarea.current || sentText.startsWith((await roost.getChat(chat.id)).draft)
      if (mode?.type !== 'edit' && isOutdated)
        saveDraft(unsubmittedText(textarea.current?.value ?? ''))
      if (submission.mode) onDone()
    }
  }
  const submit = (event?: FormEvent): void => {
    event?.preventDefault()
    const isFirst = inFlight.current.length === 0
    const submission = {
      text: unsubmittedText(text),
      body: mentions.encode(unsubmittedText(text)),
      files,
      mode: isFirst ? mode : undefined,
    }
    if (!submission.text.trim() && files.length === 0 && !(mayBeEmpty && isFirst)) return
    inFlight.current.push(submission)
    submittedAtMs.current = Date.now()
    attachments.setSending(files, true)
    if (mode?.type !== 'edit') saveDraft(undefined)
    notifyTyping(false)
    textarea.current?.focus()
    if (!isFirst) return
    setError('')
    sendAll()
      .catch((error: unknown) => {
        console.error(error)
        const isFull = error instanceof StorageError && error.isFull
        setError(hasFiles && isFull ? strings.noSpaceForFile : errorMessage(error))
      })
      .finally(() => {
        for (const { files } of inFlight.current.splice(0)) attachments.setSending(files, false)
      })
  }
  const handleKeyDown = (event: KeyboardEvent): void => {
    if (mentions.handleKey(event)) return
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
  useTypeAnywhere(textarea, attachments.add)
  /** Inserts text at the caret, replacing the selection and the given length before it. */
  const insert = (insertion: string, replacedLength = 0): void => {
    const field = textarea.current
    if (!field) return
    field.setRangeText(insertion, field.selectionStart - replacedLength, field.selectionEnd, 'end')
    field.focus()
    handleChange(field.value)
  }
  const mentions = useMentions(chat.id, text, caret, insert)
  // Fetch the recorder once a chat is open, so that it also works offline.
  const isOnline = useConnection().type === 'online'
  useEffect(() => {
    if (isOnline) loadRecorder().catch(console.warn)
  }, [isOnline])
  const startRecording = (): void => {
    // The button replaces Send, so a double click on Send must not turn on the microphone.
    if (Date.now() - submittedAtMs.current < DOUBLE_CLICK_MS) return
    setError('')
    setRecording(true)
  }
  const sendRecording = (recording: Attachment): Promise<void> =>
    roost
      .sendFile(chat.id, recording, mode?.type === 'reply' ? mode.message : undefined)
      .then(onDone)
  const stopRecording = (error = ''): void => {
    setError(error)
    setRecording(false)
  }
  if (isRecording)
    return (
      <Suspense fallback={<div className="composer recorder" />}>
        <Recorder onSend={sendRecording} onClose={stopRecording} />
      </Suspense>
    )
  const canRecord = !canSubmit && mode?.type !== 'edit' && 'MediaRecorder' in globalThis
  const label = hasFiles || mayBeEmpty ? strings.caption : strings.messagePlaceholder(name)
  return (
    <form className="composer" onSubmit={submit}>
      {mentions.suggestions}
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
            onSelect={({ currentTarget }) => setCaret(currentTarget.selectionStart)}
          />
        </div>
        {hasFinePointer && <EmojiButton onSelect={insert} />}
        {!hasFinePointer && !canSubmit && (
          <FilePickerButton
            icon="camera"
            label={strings.takePhoto}
            isCamera
            onSelect={attachments.add}
          />
        )}
      </div>
      {canRecord ? (
        <IconButton key="record" icon="mic" label={strings.record} onPress={startRecording} />
      ) : (
        <IconButton
          icon="send"
          type="submit"
          variant={canSubmit ? 'primary' : ''}
          label={mode?.type === 'edit' ? strings.saveEdit : strings.send}
          isDisabled={!canSubmit}
        />
      )}
    </form>
  )
}

const stripPrefix = (text: string, prefix: string): string =>
  text.startsWith(prefix) ? text.slice(prefix.length) : text

/** Sends a submission. The text becomes the caption of the last file. */
async function sendSubmission(
  roost: Roost,
  chat: string,
  { body: text, files, mode }: Submission,
  onStored: (files: PendingAttachment[]) => void,
): Promise<void> {
  if (mode?.type === 'edit') return roost.edit(mode.message, text.trim())
  if (files.length === 0) await roost.send(chat, text.trim(), mode?.message)
  for (const file of files) {
    const caption = file === files.at(-1) ? text.trim() : ''
    const replyTo = file === files[0] ? mode?.message : undefined
    await roost.sendFile(chat, { ...(await file.ready), text: caption }, replyTo)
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

/** Directs typing and pasting to the composer, unless another field or a dialog has the focus. */
function useTypeAnywhere(
  textarea: RefObject<HTMLTextAreaElement | null>,
  onFiles: (files: Iterable<File>) => void,
): void {
  useEffect(() => {
    const field = textarea.current
    if (!field) return
    // The embedded element's root does not get the host page's events.
    const root = field.getRootNode() as Document
    const isOwnEvent = ({ target }: Event): boolean =>
      target === field ||
      (field.offsetParent !== null &&
        !root.querySelector('dialog[open]') &&
        !(target as Element).closest?.('input:not([type=range]), select, textarea'))
    const handleKeyDown = (event: globalThis.KeyboardEvent): void => {
      // Space presses the focused button or scrolls.
      const isInput =
        event.ctrlKey || event.metaKey ? event.key === 'v' : /^(\S|Dead)$/u.test(event.key)
      if (isInput && isOwnEvent(event)) field.focus()
    }
    const handlePaste = (event: ClipboardEvent): void => {
      if (!event.clipboardData || !isOwnEvent(event)) return
      field.focus()
      const { files, types } = event.clipboardData
      // Prefer text over files, because office applications also put an image of the copied text
      // on the clipboard.
      if (files.length === 0 || types.includes('text/plain')) return
      event.preventDefault()
      onFiles(files)
    }
    root.addEventListener('keydown', handleKeyDown)
    root.addEventListener('paste', handlePaste)
    return () => {
      root.removeEventListener('keydown', handleKeyDown)
      root.removeEventListener('paste', handlePaste)
    }
  })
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
          <FormattedText text={previewText(mode.message.content)} isPreview />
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
