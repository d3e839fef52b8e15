/** The parts of rooms: new chat, settings and what belongs to them. They take the place of the chats. */

import { type FormEvent, lazy, type ReactNode, Suspense, useEffect, useId, useRef, useState } from 'react'
import { faceOf } from 'roost-client'
import { nameOf } from '../names'
import { useChat, useRoost } from '../roost'
import { words } from '../words'
import { Face } from './face'
import { Back, Icon } from './icon'
import { reasonOf } from './refusal'

export function Room(props: { title: string; back?: string; foot?: ReactNode; children: ReactNode }): ReactNode {
  const { title, back = '#', foot, children } = props
  return (
    <div className="room">
      <header className="top">
        <Back to={back} label={words.back} />
        <h1 className="one">{title}</h1>
      </header>
      <div className="in" tabIndex={0} role="region" aria-label={title}>
        {children}
      </div>
      {foot && <footer>{foot}</footer>}
    </div>
  )
}

/** A row that leads somewhere, or does something. */
export function Row(props: {
  icon?: string
  face?: ReactNode
  name: string
  small?: string
  end?: ReactNode
  href?: string
  isBad?: boolean
  onPress?: () => void
}): ReactNode {
  const { icon, face, name, small, end, href, isBad, onPress } = props
  const content = (
    <>
      {face ?? (
        <span className="pad">
          <Icon name={icon ?? 'next'} />
        </span>
      )}
      <span>
        <b className="one" dir="auto">
          {name}
        </b>
        {small && (
          <small>
            <bdi>{small}</bdi>
          </small>
        )}
      </span>
      {end}
      {href && <Icon name="next" flips />}
    </>
  )
  const kind = isBad ? 'row bad' : 'row'
  if (href) {
    return (
      <li>
        <a className={kind} href={href}>
          {content}
        </a>
      </li>
    )
  }
  return (
    <li>
      {onPress ? (
        <button type="button" className={kind} onClick={onPress}>
          {content}
        </button>
      ) : (
        <div className={kind}>{content}</div>
      )}
    </li>
  )
}

/** A row with the face and name of a person. */
export function PersonRow({ id, ...row }: { id: string; small?: string; end?: ReactNode; onPress?: () => void }): ReactNode {
  const person = useChat(id)?.person
  const isMe = useRoost().account?.user === id
  return <Row face={<Face id={id} person={person} />} name={isMe ? words.you : nameOf(id, person)} {...row} />
}

/** A name that people can change. */
export function NameForm(props: { label: string; name: string; isBusy: boolean; onSave: (name: string) => void }): ReactNode {
  const { label, name, isBusy, onSave } = props
  const [typed, setTyped] = useState<string>()
  const fresh = (typed ?? name).trim()
  const save = (event: FormEvent): void => {
    event.preventDefault()
    onSave(fresh)
  }
  return (
    <form className="named" onSubmit={save}>
      <Field label={label} value={typed ?? name} onChange={setTyped} input={{ maxLength: 60, dir: 'auto' }} />
      <button className="button" disabled={isBusy || !fresh || fresh === name}>
        {words.save}
      </button>
    </form>
  )
}

/** A labelled field. */
export function Field(props: {
  label: string
  value: string
  onChange: (value: string) => void
  kind?: string
  input?: React.InputHTMLAttributes<HTMLInputElement>
}): ReactNode {
  const { label, value, onChange, kind = '', input } = props
  const id = useId()
  return (
    <div className={`entry ${kind}`}>
      <label htmlFor={id}>{label}</label>
      <span>
        <input id={id} value={value} onChange={(event) => onChange(event.target.value)} {...input} />
      </span>
    </div>
  )
}

export interface Answer {
  text: string
  isBad?: boolean
  onPress: () => void
}

/** A question above everything. Each answer closes it. `no` is the way back, and stands last. */
export function Question(props: { title: string; text?: string; answers: Answer[]; no?: string; onClose: () => void }): ReactNode {
  const { title, text, answers, no = words.cancel, onClose } = props
  const dialog = useRef<HTMLDialogElement>(null)
  const last = useRef<HTMLButtonElement>(null)
  useEffect(() => {
    dialog.current?.showModal()
    last.current?.focus()
  }, [])
  const close = (): void => dialog.current?.close()
  return (
    <dialog ref={dialog} className="panel" aria-label={title} onClose={onClose}>
      <h2>{title}</h2>
      {text && <p>{text}</p>}
      {answers.map(({ text, isBad, onPress }) => (
        <button key={text} type="button" className={`button wide ${isBad ? 'bad' : ''}`} onClick={() => (close(), onPress())}>
          {text}
        </button>
      ))}
      <button ref={last} type="button" className="button wide" onClick={close}>
        {no}
      </button>
    </dialog>
  )
}

/** Work with the server: whether it runs, and why it failed. */
export function useWork(explain = reasonOf): { isBusy: boolean; error: string; run: (work: () => Promise<void>) => void; clear: () => void } {
  const [isBusy, setBusy] = useState(false)
  const [error, setError] = useState('')
  const run = (work: () => Promise<void>): void => {
    setBusy(true)
    setError('')
    work()
      .catch((error: unknown) => setError(explain(error)))
      .finally(() => setBusy(false))
  }
  return { isBusy, error, run, clear: () => setError('') }
}

/** A face that people can change. */
export function FaceChooser({ children, onChoose }: { children: ReactNode; onChoose: (picture: Uint8Array<ArrayBuffer>) => void }): ReactNode {
  const input = useRef<HTMLInputElement>(null)
  const choose = async (): Promise<void> => {
    const file = input.current?.files?.[0]
    const face = file && (await faceOf(file))
    if (face) onChoose(face)
  }
  return (
    <span className="pic">
      {children}
      <Icon name="camera" />
      <button type="button" aria-label={words.changePicture} title={words.changePicture} onClick={() => input.current?.click()} />
      <input ref={input} type="file" accept="image/*" hidden onChange={() => void choose()} />
    </span>
  )
}

const Drawn = lazy(() => import('./qr'))

/** A code that the camera of another device reads. Its place is there before it is. */
export function Qr({ text, label }: { text: string; label: string }): ReactNode {
  const place = <svg className="qr-code" aria-hidden="true" />
  return <Suspense fallback={place}>{text ? <Drawn text={text} label={label} /> : place}</Suspense>
}

export function Failure({ text }: { text: string }): ReactNode {
  return (
    <p className="failed alone" role="alert">
      {text && (
        <span>
          <Icon name="alert" />
          {text}
        </span>
      )}
    </p>
  )
}
