/** The pictures of a chat, one at a time, over the whole window. */

import { type KeyboardEvent, type ReactNode, useEffect, useRef, useState } from 'react'
import { isPicture, type MessageEntry, type Roost } from 'roost-client'
import { useAddress } from '../parts/address'
import { useName } from '../parts/face'
import { Tool } from '../parts/icon'
import { forwardAddress, go } from '../place'
import { useRoost, useStored } from '../roost'
import { dayName, timeOf, words } from '../words'
import { save, useContent } from './content'

/** How many messages of the chat are searched for pictures. */
const SEARCHED_MAX = 2_000

const previewOf = ({ content }: MessageEntry): Uint8Array | undefined => (content.is === 'file' ? content.file.preview : undefined)

export default function Viewer({ message, onClose }: { message: MessageEntry; onClose: () => void }): ReactNode {
  const dialog = useRef<HTMLDialogElement>(null)
  const [order, setOrder] = useState(message.order)
  const search = async (roost: Roost): Promise<MessageEntry[]> => {
    const all = await roost.messages(message.chat, SEARCHED_MAX)
    return all.filter(({ content }) => content.is === 'file' && content.file.isHere && isPicture(content.file))
  }
  const found = useStored(message.chat, search, () => false)
  const pictures = found?.some(({ order }) => order === message.order) ? found : [message]
  const at = Math.max(0, pictures.findIndex((picture) => picture.order === order))
  const shown = pictures[at] ?? message
  useEffect(() => dialog.current?.showModal(), [])
  const step = (by: number): void => {
    const next = pictures[at + by]
    if (next) setOrder(next.order)
  }
  const onKey = (event: KeyboardEvent): void => {
    const isRight = document.documentElement.dir === 'rtl' ? 'ArrowLeft' : 'ArrowRight'
    event.stopPropagation()
    if (event.key === 'ArrowLeft' || event.key === 'ArrowRight') step(event.key === isRight ? 1 : -1)
  }
  return (
    <dialog ref={dialog} className="viewer" aria-label={words.photo} onClose={onClose} onKeyDown={onKey}>
      <Shown key={shown.order} message={shown} onClose={() => dialog.current?.close()} />
      {pictures.length > 1 && (
        <div className="strip">
          {pictures.map((picture, index) => (
            <Small
              key={picture.order}
              message={picture}
              label={words.pictureOf(index + 1, pictures.length)}
              isCurrent={index === at}
              onPress={() => setOrder(picture.order)}
            />
          ))}
        </div>
      )}
    </dialog>
  )
}

function Shown({ message, onClose }: { message: MessageEntry; onClose: () => void }): ReactNode {
  const me = useRoost().account?.user
  const name = useName(message.author)
  const address = useContent(message)
  const preview = useAddress(previewOf(message))
  const { content, author, atMs, chat, order } = message
  const forward = (): void => {
    onClose()
    go(forwardAddress(chat, order))
  }
  if (content.is !== 'file') return null
  return (
    <>
      <header>
        <Tool icon="close" label={words.close} onPress={onClose} />
        <p>
          <span className="one" dir="auto">
            {author === me ? words.you : name}
          </span>
          <small>{words.dayAt(dayName(atMs), timeOf(atMs))}</small>
        </p>
        <Tool icon="share" flips label={words.forward} isDisabled={!address} onPress={forward} />
        <Tool icon="down" label={words.save} isDisabled={!address} onPress={() => address && save(address, content.file.name)} />
      </header>
      <figure>
        <img src={address ?? preview} alt={content.text || words.photo} />
        {content.text && <figcaption dir="auto">{content.text}</figcaption>}
      </figure>
    </>
  )
}

function Small(props: { message: MessageEntry; label: string; isCurrent: boolean; onPress: () => void }): ReactNode {
  const { message, label, isCurrent, onPress } = props
  const button = useRef<HTMLButtonElement>(null)
  const preview = useAddress(previewOf(message))
  useEffect(() => {
    if (isCurrent) button.current?.scrollIntoView({ block: 'nearest', inline: 'center' })
  }, [isCurrent])
  return (
    <button ref={button} type="button" aria-label={label} aria-current={isCurrent || undefined} onClick={onPress}>
      {preview && <img src={preview} alt="" />}
    </button>
  )
}
