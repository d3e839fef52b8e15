/** Sends a message to other chats. */

import { type ReactNode, useState } from 'react'
import { isPicture, type MessageEntry, pictureOf, type Roost, ROOST_CHAT } from 'roost-client'
import { previewText } from '../excerpt'
import { nameOf } from '../names'
import { useAddress } from '../parts/address'
import { hueOf, useName } from '../parts/face'
import { Tool } from '../parts/icon'
import { Failure, Room, useWork } from '../parts/room'
import { chatAddress, goBack, goInstead } from '../place'
import { useChats, useMessage, useRoost } from '../roost'
import { words } from '../words'
import { Choice } from './new_chat'

export function Forward({ chat, order }: { chat: string; order: number }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [chosen, setChosen] = useState<string[]>([])
  const chats = useChats()?.filter(({ id, hasLeft, isAsking, person, last }) => id !== ROOST_CHAT && !hasLeft && !isAsking && !person?.isBlocked && last !== undefined) ?? []
  const message = useMessage(chat, order)
  const author = useName(message?.author ?? chat)
  const preview = useAddress(message?.content.is === 'file' ? message.content.file.preview : undefined)
  const canSend = message?.content.is === 'text' || message?.content.is === 'file'
  const submit = (): void =>
    work.run(async () => {
      if (!message) return
      for (const id of chosen) await forward(roost, message, id)
      if (chosen.length === 1) goInstead(chatAddress(chosen[0] ?? chat))
      else goBack(chatAddress(chat))
    })
  const names = chats.filter(({ id }) => chosen.includes(id)).map(({ id, person }) => nameOf(id, person))
  const foot = (
    <>
      <p className="one">{names.join(', ')}</p>
      <Tool icon="send" kind="go" label={words.send} isDisabled={!canSend || work.isBusy || chosen.length === 0} onPress={submit} />
    </>
  )
  return (
    <Room title={words.forwardTo} back={chatAddress(chat)} foot={foot}>
      {message && (
        <span className={preview ? 'quote has-shot' : 'quote'} style={{ '--hue': hueOf(message.author) } as object}>
          <b dir="auto">{message.isMine ? words.you : author}</b>
          <span className="one" dir="auto">
            {canSend ? previewText(message.content) : <i>{words.deleted}</i>}
          </span>
          {preview && <img src={preview} alt="" />}
        </span>
      )}
      <Failure text={work.error} />
      <Choice chats={chats} chosen={chosen} onChange={setChosen} />
    </Room>
  )
}

async function forward(roost: Roost, message: MessageEntry, to: string): Promise<void> {
  const { content } = message
  if (content.is === 'text') return roost.send(to, content.text)
  const file = await roost.file(message)
  if (content.is !== 'file' || !file) return
  const { width, height } = content.file
  // The user has not seen the name of a picture, and its thumbnail may show something else.
  const name = isPicture(content.file) ? file.type.replace('/', '.') : content.file.name
  const preview = isPicture(content.file) ? (await pictureOf(file))?.preview : undefined
  return roost.send(to, { is: 'file', content: file, name, preview, width, height, text: content.text })
}
