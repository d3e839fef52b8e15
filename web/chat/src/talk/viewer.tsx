/** The pictures of a chat, one at a time, over the whole window. */

import { type KeyboardEvent, type ReactNode, useEffect, useRef, useState } from 'react'
import { isPicture, type MessageEntry, type Roost } from 'roost-client'
import { excerpt } from '../excerpt'
import { useAddress } from '../parts/address'
import { useName } from '../parts/face'
import { Icon, Tool } from '../parts/icon'
import { chatAddress, forwardAddress, goBack, goInstead } from '../place'
import { isAbout, useMessage, useRoost, useStored } from '../roost'
import { dayName, timeOf, words } from '../words'
import { save, useContent } from './content'
import { MessageText } from './links'

/** How many messages of the chat are searched for pictures. */
const SEARCHED_MAX = 2_000
/** A picture that is so much higher than wide is scrolled instead of shrunk. */
const LONG_RATIO = 2.6

const previewOf = ({ content }: MessageEntry): Uint8Array | undefined => (content.is === 'file' ? content.file.preview : undefined)

const isShown = ({ content }: MessageEntry): boolean => content.is === 'file' && Boolean(content.file.isHere) && isPicture(content.file)

/** The viewer has an address, so that the back button closes it. */
export default function Viewer({ chat, order }: { chat: string; order: number }): ReactNode {
  const message = useMessage(chat, order)
  const isGone = message !== undefined && !isShown(message)
  useEffect(() => void (isGone && goBack(chatAddress(chat))), [isGone, chat])
  return message && !isGone && <Gallery message={message} onClose={() => goBack(chatAddress(chat))} />
}

function Gallery({ message, onClose }: { message: MessageEntry; onClose: () => void }): ReactNode {
  const dialog = useRef<HTMLDialogElement>(null)
  const [order, setOrder] = useState(message.order)
  const search = async (roost: Roost): Promise<MessageEntry[]> => {
    const all = await roost.messages(message.chat, SEARCHED_MAX)
    return all.filter(isShown)
  }
  const found = useStored(message.chat, search, isAbout(message.chat))
  const pictures = found?.some(({ order }) => order === message.order) ? found : [message]
  const at = Math.max(0, pictures.findIndex((picture) => picture.order === order))
  const shown = pictures[at] ?? message
  useEffect(() => {
    // A dialog restores the focus when it closes, but not when Back removes it.
    const opener = (dialog.current?.getRootNode() as Document | ShadowRoot | undefined)?.activeElement
    dialog.current?.showModal()
    return () => (opener as HTMLElement | null | undefined)?.focus({ preventScroll: true })
  }, [])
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
      <Shown message={shown} onClose={() => dialog.current?.close()} />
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
  const forward = (): void => goInstead(forwardAddress(chat, order))
  // The elements stay from one picture to the next, and with them the keyboard focus.
  const figure = useRef<HTMLElement>(null)
  useEffect(() => void figure.current?.scrollTo(0, 0), [order, address])
  if (content.is !== 'file') return null
  const { width = 0, height = 0 } = content.file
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
      <figure ref={figure} className={height > LONG_RATIO * width ? 'long' : undefined} tabIndex={0}>
        <img src={address ?? preview} alt={excerpt(content.text) || words.photo} />
        {content.text && <figcaption dir="auto"><MessageText key={order} text={content.text} /></figcaption>}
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
      {preview ? <img src={preview} alt="" /> : <Icon name="photo" />}
    </button>
  )
}
