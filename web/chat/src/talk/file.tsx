/** Pictures and other files in a bubble: on their way, here, or gone. */

import { lazy, type ReactNode, Suspense, useEffect, useState } from 'react'
import { type FileInfo, isPicture, type MessageEntry } from 'roost-client'
import { useAddress } from '../parts/address'
import { Icon } from '../parts/icon'
import { useRoost } from '../roost'
import { doneOf, sizeOf, words } from '../words'
import { boxOf } from './box'
import { save, useContent } from './content'
import { linked } from './links'

const Viewer = lazy(() => import('./viewer'))

/** How much of a file has been moved, from 0 to 1, while it moves. */
function useProgress({ chat, order }: MessageEntry): number | undefined {
  const roost = useRoost()
  const [done, setDone] = useState<number>()
  useEffect(
    () => roost.subscribe((change) => change.is === 'progress' && change.chat === chat && change.order === order && setDone(change.done)),
    [roost, chat, order],
  )
  return done
}

/** Whether a file is still on its way to the server. */
const isLeaving = ({ sent }: MessageEntry, { id }: FileInfo): boolean => !id && sent?.is === 'queued'

/** `isLate`: the message is not safe yet, and people should know. */
export function FileBody(props: { message: MessageEntry; isLate: boolean; children: ReactNode }): ReactNode {
  const { content } = props.message
  if (content.is !== 'file') return null
  const Body = isPicture(content.file) ? PictureBody : OtherBody
  return <Body {...props} file={content.file} text={content.text} />
}

interface BodyProps {
  message: MessageEntry
  file: FileInfo
  text: string
  isLate: boolean
  /** The time and tick. */
  children: ReactNode
}

function PictureBody({ message, file, text, isLate, children }: BodyProps): ReactNode {
  const roost = useRoost()
  const picture = useContent(message)
  const preview = useAddress(file.preview)
  const done = useProgress(message)
  const [isOpen, setOpen] = useState(false)
  const [isAsked, setAsked] = useState(false)
  const leaves = isLeaving(message, file)
  const comes = !file.isHere && !file.isGone && (done !== undefined || isAsked)
  const load = (): void => {
    setAsked(true)
    void roost.load(message)
  }
  const label = text ? `${words.openPicture}: ${text}` : words.openPicture
  const shown = picture ?? preview
  return (
    <>
      <div className={leaves && isLate ? 'shot rises' : 'shot'} style={boxOf(file)}>
        {shown && <img src={shown} alt={text || words.photo} className={picture ? '' : 'vague'} decoding="async" draggable={false} />}
        {picture && <button type="button" className="open" aria-label={label} onClick={() => setOpen(true)} />}
        {leaves && isLate && <Ring done={done ?? 0} label={words.cancelFile(words.photo)} onPress={() => void roost.remove(message)} />}
        {comes && <Ring done={done ?? 0} />}
        {!file.isHere && !file.isGone && !comes && (
          <button type="button" className="ring still" aria-label={words.loadFile(words.photo)} onClick={load}>
            <Icon name="down" />
          </button>
        )}
        {file.isGone && (
          <span className="lost">
            <Icon name="photo" />
            {words.notOnServer}
          </span>
        )}
        {!text && children}
      </div>
      {text && (
        <p dir="auto">
          {linked(text)}
          {children}
        </p>
      )}
      {isOpen && (
        <Suspense>
          <Viewer message={message} onClose={() => setOpen(false)} />
        </Suspense>
      )}
    </>
  )
}

function OtherBody({ message, file, text, children }: BodyProps): ReactNode {
  const roost = useRoost()
  const content = useContent(message)
  const done = useProgress(message)
  const [isAsked, setAsked] = useState(false)
  const leaves = isLeaving(message, file)
  const isHere = content !== undefined
  const comes = isAsked && !isHere && !file.isGone
  // A file that the person has asked for is saved when it is here.
  useEffect(() => {
    if (!isAsked || !content) return
    setAsked(false)
    save(content, file.name)
  }, [isAsked, content, file.name])
  const press = (): void => {
    if (content) return save(content, file.name)
    setAsked(true)
    void roost.load(message)
  }
  const moved = done !== undefined && (leaves || comes) ? doneOf(done * file.bytes, file.bytes) : sizeOf(file.bytes)
  return (
    <>
      <div className="file">
        {leaves ? (
          <Ring done={done ?? 0} label={words.cancelFile(file.name)} onPress={() => void roost.remove(message)} />
        ) : comes ? (
          <Ring done={done ?? 0} />
        ) : (
          <span className="kind" aria-hidden="true">
            {isHere || file.isGone ? kindOf(file.name) : <Icon name="down" />}
          </span>
        )}
        <span>
          <b className="one" dir="auto">
            {leaves || comes || file.isGone ? (
              file.name
            ) : (
              <button type="button" className="one whole-file" title={file.name} onClick={press}>
                {file.name}
              </button>
            )}
          </b>
          <span className="line">
            <small className="num" dir="auto">{file.isGone ? words.notOnServer : moved}</small>
            {!text && children}
          </span>
        </span>
      </div>
      {text && (
        <p dir="auto">
          {linked(text)}
          {children}
        </p>
      )}
    </>
  )
}

function Ring({ done, label, onPress }: { done: number; label?: string; onPress?: () => void }): ReactNode {
  const style = { '--done': Math.max(0.04, done) } as object
  if (!label) return <span className="ring" role="progressbar" aria-label={words.file} aria-valuenow={Math.round(done * 100)} style={style} />
  return (
    <button type="button" className="ring" style={style} aria-label={label} title={words.cancel} onClick={onPress}>
      <Icon name="close" />
    </button>
  )
}

/** What stands on the tile of a file, such as PDF. */
export function kindOf(name: string): ReactNode {
  const end = /\.([a-z0-9]{1,4})$/i.exec(name)?.[1]
  return end ? end.toUpperCase() : <Icon name="file" />
}
