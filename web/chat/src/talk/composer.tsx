/** The field to write in. A draft is kept in the store, so that it is there after a reload. */

import { type ClipboardEvent, type FormEvent, type KeyboardEvent, type ReactNode, useEffect, useLayoutEffect, useRef, useState } from 'react'
import { flushSync } from 'react-dom'
import { type ChatEntry, isStoreFull, type Roost, textOf } from 'roost-client'
import { previewText } from '../excerpt'
import { useName } from '../parts/face'
import { Tool } from '../parts/icon'
import { reasonOf } from '../parts/refusal'
import { Failure } from '../parts/room'
import { useRoost } from '../roost'
import { words } from '../words'
import { type Attached, type AttachedFiles, Shelf } from './attached'
import { useDraft } from './draft'
import { EmojiButton } from './emoji'
import type { Task } from './task'

/** Time after the last keystroke at which the typing notification ends. */
const STOPS_MS = 5_000

/** What the person has sent with one press. */
interface Written {
  text: string
  files: Attached[]
  task?: Task
}

export function Composer(props: {
  chat: ChatEntry
  name: string
  attached: AttachedFiles
  task?: Task
  onDone: () => void
}): ReactNode {
  const { chat, name, attached, task, onDone } = props
  const roost = useRoost()
  const [draft, keepDraft] = useDraft(chat)
  const [text, setText] = useState(task?.is === 'edit' ? textOf(task.message.content) : draft)
  const [error, setError] = useState('')
  const field = useRef<HTMLTextAreaElement>(null)
  // A text leaves the field when it is stored, so that it is always in one of the two places. People may write and send on meanwhile.
  const storing = useRef<Written[]>([])
  const tellTyping = useTellTyping(chat.id)
  const isMouse = !matchMedia('(pointer: coarse)').matches

  const hasFiles = attached.files.length > 0 && task?.is !== 'edit'
  const isReady = hasFiles || text.trim() !== ''

  useEffect(() => {
    if (hasFiles && isMouse) field.current?.focus()
  }, [hasFiles, isMouse])
  useEffect(() => {
    // The element does not take the focus from a page that has just opened.
    if (task || (isMouse && (!IS_ELEMENT || navigator.userActivation.isActive))) field.current?.focus()
  }, [task, isMouse])
  useEffect(() => field.current?.setSelectionRange(text.length, text.length), [])
  useLayoutEffect(() => void (field.current && fitHeight(field.current)), [text])

  const unsent = (text: string): string => storing.current.reduce((rest, written) => without(rest, written.text), text)
  const change = (text: string): void => {
    setText(text)
    if (task?.is !== 'edit') keepDraft(unsent(text))
    tellTyping(text !== '')
  }
  const storeAll = async (): Promise<void> => {
    for (const written of storing.current) {
      await store(roost, chat.id, written, attached.remove)
      // At once: a key that is pressed before the next drawing would bring the old text back.
      flushSync(() => setText((now) => without(now, written.text)))
      written.text = ''
      if (written.task) onDone()
    }
  }
  const submit = (event?: FormEvent): void => {
    event?.preventDefault()
    const isFirst = storing.current.length === 0
    const files = hasFiles ? attached.files.filter((file) => !submitted.has(file)) : []
    const written = { text: unsent(text), files, task: isFirst ? task : undefined }
    if (!written.text.trim() && files.length === 0) return
    storing.current.push(written)
    for (const file of files) submitted.add(file)
    keepDraft(undefined)
    tellTyping(false)
    field.current?.focus()
    if (!isFirst) return
    setError('')
    storeAll()
      .catch((error: unknown) => {
        console.error(error)
        setError(hasFiles && isStoreFull(error) ? words.noRoomForFile : reasonOf(error))
      })
      .finally(() => storing.current.splice(0).forEach(({ files }) => files.forEach((file) => submitted.delete(file))))
  }
  const onKey = (event: KeyboardEvent): void => {
    if (event.key === 'Escape') onDone()
    // On phones, the key begins a new line.
    if (event.key === 'Enter' && !event.shiftKey && !event.nativeEvent.isComposing && isMouse) {
      event.preventDefault()
      submit()
    }
  }
  const onPaste = (event: ClipboardEvent): void => {
    const { files, types } = event.clipboardData
    // Office programs add a picture of the text.
    if (files.length === 0 || types.includes('text/plain')) return
    event.preventDefault()
    attached.add(files)
  }
  /** Puts an emoji where the person writes. */
  const insert = (emoji: string): void => {
    const { selectionStart = text.length, selectionEnd = text.length } = field.current ?? {}
    change(text.slice(0, selectionStart) + emoji + text.slice(selectionEnd))
    const after = selectionStart + emoji.length
    requestAnimationFrame(() => {
      field.current?.focus()
      field.current?.setSelectionRange(after, after)
    })
  }
  const label = hasFiles ? words.caption : words.writeTo(name)
  return (
    <form className="write" onSubmit={submit}>
      <div className="field">
        {task?.is !== 'edit' && <Chooser icon="plus" label={words.attach} onChoose={attached.add} />}
        <div className="wide">
          {task && <About task={task} onCancel={onDone} />}
          {hasFiles && <Shelf {...attached} />}
          <Failure text={error || (attached.hasSkipped ? words.emptyFile : '')} />
          <textarea
            ref={field}
            rows={1}
            aria-label={label}
            placeholder={label}
            dir="auto"
            value={text}
            onChange={(event) => change(event.target.value)}
            onKeyDown={onKey}
            onPaste={onPaste}
          />
        </div>
        {isMouse && <EmojiButton onChoose={insert} />}
        {!isMouse && !isReady && <Chooser icon="camera" label={words.takePhoto} isCamera onChoose={attached.add} />}
      </div>
      <Tool icon="send" type="submit" kind={isReady ? 'go' : ''} label={task?.is === 'edit' ? words.saveEdit : words.send} isDisabled={!isReady} />
    </form>
  )
}

const without = (text: string, begin: string): string => (text.startsWith(begin) ? text.slice(begin.length) : text)

/** Files that are being stored. That can outlast the composer, and the next one must not send them again. */
const submitted = new WeakSet<Attached>()

/** Stores what is to be sent. The text belongs to the last file. */
async function store(roost: Roost, chat: string, { text, files, task }: Written, onStored: (files: Attached[]) => void): Promise<void> {
  if (task?.is === 'edit') return roost.send(chat, { is: 'edit', text: text.trim(), of: task.message })
  if (files.length === 0) return roost.send(chat, { is: 'text', text: text.trim(), replyTo: task?.message })
  for (const file of files) {
    const caption = file === files.at(-1) ? text.trim() : ''
    const replyTo = file === files[0] ? task?.message : undefined
    await roost.send(chat, { is: 'file', ...(await file.ready), name: file.name, text: caption, replyTo })
    onStored([file])
  }
}

/** Returns the function that tells others whether the person writes. They forget it, so it is repeated while the person goes on. */
function useTellTyping(chat: string): (isTyping: boolean) => void {
  const roost = useRoost()
  const toldAtMs = useRef(0)
  const timer = useRef<ReturnType<typeof setTimeout>>(undefined)
  return function tell(isTyping) {
    clearTimeout(timer.current)
    if (isTyping) timer.current = setTimeout(() => tell(false), STOPS_MS)
    const isNews = isTyping ? Date.now() - toldAtMs.current > STOPS_MS : toldAtMs.current > 0
    if (!isNews) return
    toldAtMs.current = isTyping ? Date.now() : 0
    roost.typing(chat, isTyping)
  }
}

/** A button that opens the device's files, or its camera. */
function Chooser(props: { icon: string; label: string; isCamera?: boolean; onChoose: (files: Iterable<File>) => void }): ReactNode {
  const { icon, label, isCamera, onChoose } = props
  const input = useRef<HTMLInputElement>(null)
  const choose = ({ currentTarget }: FormEvent<HTMLInputElement>): void => {
    onChoose([...(currentTarget.files ?? [])])
    // The same file may be chosen again.
    currentTarget.value = ''
  }
  const source = isCamera ? ({ accept: 'image/*', capture: 'environment' } as const) : { multiple: true }
  return (
    <>
      <Tool icon={icon} label={label} onPress={() => input.current?.click()} />
      <input ref={input} type="file" hidden {...source} onChange={choose} />
    </>
  )
}

function About({ task, onCancel }: { task: Task; onCancel: () => void }): ReactNode {
  const name = useName(task.message.author)
  const title = task.is === 'edit' ? words.edit : task.message.isMine ? words.you : name
  return (
    <div className="replying">
      <span className="quote">
        <b dir="auto">{title}</b>
        <span className="one" dir="auto">
          {previewText(task.message.content)}
        </span>
      </span>
      <Tool icon="close" label={words.cancel} onPress={onCancel} />
    </div>
  )
}

/** Lets the field grow with its text in browsers without `field-sizing`. */
function fitHeight(field: HTMLTextAreaElement): void {
  if (CSS.supports('field-sizing', 'content')) return
  field.style.blockSize = '0'
  field.style.blockSize = `${field.scrollHeight}px`
}
