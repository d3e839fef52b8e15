/** Panel for forwarding messages to other chats. */

import { type ReactNode, useState } from 'react'
import { isImage, type Message, prepareImage, type Roost, SYSTEM_CHAT } from 'roost-sdk-js'
import { useAllChats } from '../chat_list/chat_pages'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { hueFor } from '../components/avatar'
import { Field } from '../components/form'
import { IconButton } from '../components/icon'
import { Panel } from '../components/panel'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { describeMedia } from '../conversation/attachment_tray'
import { FormattedText } from '../conversation/formatted_text'
import { canForward } from '../conversation/selection'
import { displayName, matchesQuery } from '../display_names'
import { previewText } from '../excerpt'
import { roleOf, useContacts, useDisplayName, useMessagesById, useQuery, useRoost } from '../hooks'
import { strings } from '../i18n'
import { chatPath, navigateBack, replaceRoute } from '../routes'
import { byName, ChatPicker } from './new_chat'

export function ForwardPanel({ chat, localIds }: { chat: string; localIds: number[] }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [selected, setSelected] = useState<string[]>([])
  const allChats = useAllChats()
  const restrictedGroups = allChats
    .filter((chat) => chat.onlyAdminsPost && !chat.hasLeft)
    .map(({ id }) => id)
  const adminGroups = useQuery(
    restrictedGroups.join(),
    (roost) => filterAdminGroups(roost, restrictedGroups),
    (event) => event.type === 'changed' && event.groups.length > 0,
  )
  const openChats = allChats
    .filter(
      ({ id, hasLeft, isMessageRequest, onlyAdminsPost, profile }) =>
        id !== SYSTEM_CHAT &&
        !hasLeft &&
        !isMessageRequest &&
        (!onlyAdminsPost || adminGroups?.includes(id)) &&
        !profile.isBlocked,
    )
    .map(({ profile }) => profile)
  const contacts = useContacts()
    .filter(({ id, isBlocked }) => !isBlocked && !openChats.some((chat) => chat.id === id))
    .sort(byName)
  const chats = [...openChats, ...contacts]
  const [query, setQuery] = useState('')
  const matches = chats.filter((chat) => matchesQuery(chat, query.trim()))
  const messages = useMessagesById(chat, localIds) ?? []
  const submit = (): void =>
    action.run(async () => {
      for (const id of selected) for (const message of messages) await forward(roost, message, id)
      if (selected.length === 1) replaceRoute(chatPath(selected[0] ?? chat))
      else navigateBack(chatPath(chat))
    })
  const names = chats
    .filter(({ id }) => selected.includes(id))
    .map((profile) => displayName(profile.id, profile))
  const footer = (
    <>
      <p className="truncate">{names.join(', ')}</p>
      <IconButton
        icon="send"
        variant="primary"
        label={strings.send}
        isDisabled={!messages.some(canForward) || action.isBusy || selected.length === 0}
        onPress={submit}
      />
    </>
  )
  return (
    <Panel title={strings.forwardTo} backTo={chatPath(chat)} footer={footer}>
      <div>
        {messages.map((message) => (
          <Preview key={message.localId} message={message} />
        ))}
      </div>
      <ErrorMessage text={action.error} />
      <Field
        label={strings.search}
        value={query}
        onChange={setQuery}
        input={{ autoComplete: 'off' }}
      />
      {query && matches.length === 0 && <p className="hint">{strings.noResults}</p>}
      <ChatPicker chats={matches.map(({ id }) => id)} selected={selected} onChange={setSelected} />
    </Panel>
  )
}

/** A message in the style of a quote. */
export function Preview({ message }: { message: Message }): ReactNode {
  const author = useDisplayName(message.author)
  const thumbnail = useThumbnailUrl(
    message.content.type === 'file' ? message.content.file.thumbnail : undefined,
  )
  return (
    <span
      className={thumbnail ? 'quote has-thumbnail' : 'quote'}
      style={{ '--hue': hueFor(message.author) } as object}
    >
      <b dir="auto">{message.isOwn ? strings.you : author}</b>
      <span className="truncate" dir="auto">
        {'text' in message.content ? (
          <FormattedText text={previewText(message.content)} isPreview />
        ) : (
          <i>{strings.deleted}</i>
        )}
      </span>
      {thumbnail && <img src={thumbnail} alt="" />}
    </span>
  )
}

/** Returns the groups where this user is an admin or the owner. */
async function filterAdminGroups(roost: Roost, groups: string[]): Promise<string[]> {
  const adminGroups: string[] = []
  for (const group of groups) {
    const role = roleOf(await roost.getGroup(group), roost.account?.user)
    if (role !== 'member') adminGroups.push(group)
  }
  return adminGroups
}

async function forward(roost: Roost, message: Message, to: string): Promise<unknown> {
  const { content } = message
  if (content.type === 'text' || content.type === 'custom') return roost.send(to, content)
  const file = await roost.getFile(message)
  if (content.type !== 'file' || !file) return
  const { width, height, durationMs, waveform } = content.file
  // For an image, replace the file name, which the user has never seen, and regenerate the
  // thumbnail, because the sender's thumbnail may not match the image.
  const name = isImage(content.file) ? file.type.replace('/', '.') : content.file.name
  const thumbnail = isImage(content.file)
    ? (await prepareImage(file))?.thumbnail
    : (await describeMedia(file)).thumbnail
  return roost.sendFile(to, {
    content: file,
    name,
    thumbnail,
    width,
    height,
    durationMs,
    waveform,
    text: content.text,
  })
}
