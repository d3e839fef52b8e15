/** Pictures and other files in a bubble: on their way, here, or gone. */

import { type ReactNode, useEffect, useState } from 'react'
import { type FileInfo, isPicture, type MessageEntry } from 'roost-client'
import { excerpt } from '../excerpt'
import { useAddress } from '../parts/address'
import { Icon } from '../parts/icon'
import { go, pictureAddress } from '../place'
import { useRoost } from '../roost'
import { doneOf, sizeOf, words } from '../words'
import { boxOf } from './box'
import { saveBlob, useContent } from './content'
import { MessageText } from './links'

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
  const [isAsked, setAsked] = useState(false)
  const leaves = isLeaving(message, file)
  const comes = !file.isHere && !file.isGone && (done !== undefined || isAsked)
  const load = (): void => {
    setAsked(true)
    void roost.load(message)
  }
  const label = text ? `${words.openPicture}: ${excerpt(text)}` : words.openPicture
  const shown = picture ?? preview
  return (
    <>
      <div className={leaves && isLate ? 'shot rises' : 'shot'} style={boxOf(file)}>
        {shown && <img src={shown} alt={excerpt(text) || words.photo} className={picture ? '' : 'vague'} decoding="async" draggable={false} />}
        {picture && <button type="button" className="open" aria-label={label} onClick={() => go(pictureAddress(message.chat, message.order))} />}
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
          <MessageText text={text} />
          {children}
        </p>
      )}
    </>
  )
}

function OtherBody({ message, file, text, children }: BodyProps): ReactNode {
  const roost = useRoost()
  const done = useProgress(message)
  const [isAsked, setAsked] = useState(false)
  const leaves = isLeaving(message, file)
  const isHere = file.isHere ?? false
  const comes = isAsked && !isHere && !file.isGone
  // A file that the person has asked for is saved when it is here.
  useEffect(() => {
    if (!isAsked || !isHere) return
    setAsked(false)
    void roost.file(message).then((content) => content && saveBlob(content, file.name))
  }, [isAsked, isHere])
  const press = (): void => {
    setAsked(true)
    if (!isHere) void roost.load(message)
  }
  const moved = done !== undefined && (leaves || comes) ? doneOf(done * file.bytes, file.bytes) : [extensionOf(file.name), sizeOf(file.bytes)].filter(Boolean).join(' · ')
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
          <MessageText text={text} />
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

/** A long name is cut off on the screen, so its extension is shown separately. */
const extensionOf = (name: string): string | undefined => /\.([^.\s]+)$/.exec(name)?.[1]?.slice(0, 20).toUpperCase()

/** What stands on the tile of a file, such as PDF. */
export function kindOf(name: string): ReactNode {
  const end = /\.([a-z0-9]{1,4})$/i.exec(name)?.[1]
  return end ? end.toUpperCase() : <Icon name="file" />
}
