/** The conversation pane: header, timeline and composer. */

import { type DragEvent, type ReactNode, use, useEffect, useRef, useState } from 'react'
import {
  type Chat,
  type Group,
  isGroup,
  isServiceAccount,
  type Message,
  type Roost,
  SYSTEM_CHAT,
} from 'roost-sdk-js'
import { attempt } from '../attempt'
import { declineRequest, setBlocked } from '../chat_actions'
import { TypingLabel } from '../chat_list/chat_list'
import { Avatar } from '../components/avatar'
import { Banners, NotificationOffer } from '../components/banners'
import { useFocusFallback } from '../components/focus_fallback'
import { BackButton, Icon, IconButton } from '../components/icon'
import {
  displayName,
  formatPhoneNumber,
  isDirectChat,
  isOfficial,
  isTrusted,
  shortName,
} from '../display_names'
import {
  affectsChat,
  roleOf,
  useChat,
  useConnection,
  useDisplayName,
  useGroup,
  useMuteEnd,
  useProfile,
  useQuery,
  useRoost,
} from '../hooks'
import { formatMuteEnd, strings } from '../i18n'
import { CallButtons } from '../lazy_calls'
import { usePresenceLabel } from '../presence'
import { chatInfoPath, navigate, navigateBack, verifyPath } from '../routes'
import { type Attachments, useAttachments } from './attachment_tray'
import { ChatSearch } from './chat_search'
import { Composer } from './composer'
import { CanSendContext, type ComposerMode } from './composer_mode'
import { loadEditDraft, saveEditDraft } from './draft'
import { SelectionBar, SelectionContext, useSelection } from './selection'
import { Timeline } from './timeline'

/** Interval at which the profile of the open chat's user is refetched. */
const PROFILE_REFRESH_INTERVAL_MS = 50_000
/**
 * Number of extra messages to load when looking for the first unread one. Group events can be
 * interleaved with the unread messages but are not included in the unread count.
 */
const SYSTEM_EVENTS_MAX = 200
/** On a touch screen, focusing the composer would open the keyboard. */
const FOCUS_FALLBACKS = matchMedia('(pointer: coarse)').matches
  ? ['.scroller']
  : ['textarea', '.scroller']

export function Conversation({
  chat,
  focusId,
  typing,
}: {
  chat: string
  focusId?: number
  typing?: string
}): ReactNode {
  const view = useChat(chat)
  const [mode, setMode] = useComposerMode(chat)
  const [firstUnread, setFirstUnread] = useState<{ count: number; localId: number }>()
  const roost = useRoost()
  // The unread divider stays until the chat is closed.
  useEffect(() => {
    if (!view || firstUnread) return
    attempt(async () => {
      const { unread } = view
      const messages = unread > 0 ? await roost.getMessages(chat, unread + SYSTEM_EVENTS_MAX) : []
      const first = messages.find(({ isUnread }) => isUnread)
      setFirstUnread({ count: first ? unread : 0, localId: first?.localId ?? 0 })
    })
  }, [view, firstUnread, roost, chat])
  useEffect(() => {
    if (!isDirectChat(chat)) return
    roost.refreshProfile(chat)
    const timer = setInterval(
      () => document.hidden || roost.refreshProfile(chat),
      PROFILE_REFRESH_INTERVAL_MS,
    )
    return () => clearInterval(timer)
  }, [roost, chat])
  // The chat's view has the result.
  useQuery(chat, (roost) => roost.getEncryption(chat))
  const name = displayName(chat, view?.profile)
  const briefName = shortName(chat, view?.profile)
  const attachments = useAttachments(chat)
  const isSessionEnded = useConnection().type === 'ended'
  const group = useGroup(chat)
  const muteEndsMs = useMuteEnd(group)
  const isReadOnly =
    muteEndsMs !== undefined ||
    (group?.onlyAdminsPost && roleOf(group, roost.account?.user) === 'member')
  const canSend =
    view !== undefined &&
    !isReadOnly &&
    !isSessionEnded &&
    !view.hasLeft &&
    !view.isMessageRequest &&
    !view.profile.isBlocked &&
    chat !== SYSTEM_CHAT
  const returnedMember = view?.excludedMembers.find((user) => roleOf(group, user))
  const selection = useSelection()
  const drop = useFileDrop(attachments, canSend)
  const section = useRef<HTMLElement>(null)
  useFocusFallback(section, FOCUS_FALLBACKS)
  return (
    <section ref={section} className="conversation" aria-label={name} {...drop.handlers}>
      <CanSendContext value={canSend}>
        <SelectionContext value={selection}>
          {selection.localIds.length > 0 ? (
            <SelectionBar chat={chat} />
          ) : (
            <Header chat={chat} view={view} group={group} typing={typing} />
          )}
          <Banners />
          {!IS_EMBEDDED && canSend && view.hasSentMessage && <NotificationOffer />}
          {view && firstUnread && (
            <Timeline
              chat={view}
              name={briefName}
              firstUnread={firstUnread}
              isTyping={typing !== undefined}
              focusId={focusId}
              onComposerMode={setMode}
            />
          )}
        </SelectionContext>
      </CanSendContext>
      {canSend && returnedMember && <ReturnedMember id={returnedMember} />}
      {view?.hasLeft ? (
        <p className="hint">{strings.leftGroup}</p>
      ) : isSessionEnded ? (
        <p className="hint">{strings.signInToSend}</p>
      ) : view?.profile.isBlocked ? (
        <BlockedPrompt chat={chat} name={briefName} />
      ) : view?.isMessageRequest ? (
        <MessageRequestPrompt chat={chat} addedBy={view.addedBy} />
      ) : view?.encryption === 'newKey' || view?.encryption === 'downgraded' ? (
        <PausedPrompt chat={chat} reason={view.encryption} />
      ) : isReadOnly ? (
        <p className="hint">
          {muteEndsMs
            ? strings.mutedByModerator(formatMuteEnd(muteEndsMs))
            : strings.onlyAdminsPost}
        </p>
      ) : (
        // Editing uses a separate composer instance, so that it does not overwrite the draft.
        canSend && (
          <Composer
            key={mode?.type === 'edit' ? mode.message.localId : 0}
            chat={view}
            name={briefName}
            attachments={attachments}
            mode={mode}
            onDone={() => setMode(undefined)}
          />
        )
      )}
      {drop.isDragOver && (
        <p className="drop-zone">
          <Icon name="photo" />
          {strings.dropFiles(briefName)}
        </p>
      )}
    </section>
  )
}

/** Explains why messages are rejected after a restore has undone the removal of a member. */
function ReturnedMember({ id }: { id: string }): ReactNode {
  return <p className="hint">{strings.memberReturned(useDisplayName(id))}</p>
}

function Header({
  chat,
  view,
  group,
  typing,
}: {
  chat: string
  view?: Chat
  group?: Group
  typing?: string
}): ReactNode {
  const [isSearching, setSearching] = useState(false)
  const isPlain = view?.encryption === 'off' || view?.encryption === 'downgraded'
  const me = useRoost().account?.user
  const canCall = use(CanSendContext) && !isGroup(chat) && !isServiceAccount(chat) && chat !== me
  if (isSearching) return <ChatSearch chat={chat} onClose={() => setSearching(false)} />
  return (
    <header className="top-bar">
      <BackButton to="#" variant="back" label={strings.backToChats} />
      <div className="identity">
        <Avatar id={chat} profile={view?.profile} />
        <div>
          <h1>
            <button
              type="button"
              className="truncate"
              dir="auto"
              onClick={() => navigate(chatInfoPath(chat))}
            >
              {displayName(chat, view?.profile)}
            </button>
          </h1>
          <small className={typing ? 'truncate highlight' : 'truncate'}>
            {view && <Subtitle chat={view} group={group} typing={typing} />}
          </small>
        </div>
      </div>
      <span className="header-actions">
        {view && view.encryption !== 'unknown' && chat !== SYSTEM_CHAT && (
          <span
            className="encryption-badge"
            title={strings[isPlain ? 'encryptionOff' : 'encryptionOn']}
          >
            <Icon
              name={isPlain ? 'unlock' : 'lock'}
              label={strings[isPlain ? 'encryptionOff' : 'encryptionOn']}
            />
          </span>
        )}
        {canCall && <CallButtons chat={chat} />}
        <IconButton icon="search" label={strings.searchChat} onPress={() => setSearching(true)} />
        <IconButton
          icon="more"
          label={isGroup(chat) ? strings.groupInfo : strings.chatInfo}
          onPress={() => navigate(chatInfoPath(chat))}
        />
      </span>
    </header>
  )
}

/**
 * Holds the reply or edit in progress, starting with the chat's unsaved edit if there is one. It is
 * cleared when its message is deleted.
 */
function useComposerMode(
  chat: string,
): [ComposerMode | undefined, (mode: ComposerMode | undefined) => void] {
  const roost = useRoost()
  const [mode, setMode] = useState<ComposerMode>()
  useEffect(() => {
    const draft = loadEditDraft(roost, chat)
    if (!draft) return
    attempt(async () => {
      const message = await findMessage(roost, chat, draft.localId)
      if (message) setMode((mode) => mode ?? { type: 'edit', message })
      else saveEditDraft(roost, chat)
    })
  }, [roost, chat])
  const localId = mode?.message.localId ?? 0
  const isDeleted = async (): Promise<boolean> => {
    if (!mode || (await findMessage(roost, chat, localId))) return false
    saveEditDraft(roost, chat)
    return true
  }
  const changeMode = (newMode: ComposerMode | undefined): void => {
    saveEditDraft(roost, chat)
    setMode(newMode)
  }
  return [
    useQuery(`${chat} ${localId}`, isDeleted, affectsChat(chat)) ? undefined : mode,
    changeMode,
  ]
}

/** Returns a message, unless it has been deleted. */
async function findMessage(
  roost: Roost,
  chat: string,
  localId: number,
): Promise<Message | undefined> {
  const message = await roost.getMessage(chat, localId)
  return message?.content.type === 'deleted' ? undefined : message
}

/** Accepts files dropped onto the conversation. */
function useFileDrop(
  { add }: Attachments,
  canSend: boolean,
): { isDragOver: boolean; handlers: object } {
  const [depth, setDepth] = useState(0)
  const whenDraggingFiles = (handler: (event: DragEvent) => void) => (event: DragEvent) => {
    if (!canSend || !event.dataTransfer.types.includes('Files')) return
    event.preventDefault()
    handler(event)
  }
  const handlers = {
    // `dragenter` fires on the next element before `dragleave` fires on the previous one.
    onDragEnter: whenDraggingFiles(() => setDepth((depth) => depth + 1)),
    onDragLeave: whenDraggingFiles(() => setDepth((depth) => depth - 1)),
    onDragOver: whenDraggingFiles(() => {}),
    onDrop: whenDraggingFiles((event) => {
      setDepth(0)
      add(event.dataTransfer.files)
    }),
  }
  return { isDragOver: depth > 0, handlers }
}

/** The header's subtitle: presence, phone number or group members. */
function Subtitle({
  chat: { id, profile, hasLeft },
  group,
  typing,
}: {
  chat: Chat
  group?: Group
  typing?: string
}): ReactNode {
  const me = useRoost().account?.user
  const members = (!hasLeft && group?.members) || []
  const presenceLabel = usePresenceLabel(profile)
  if (profile.isBlocked) return strings.blocked
  if (typing) return <TypingLabel chat={id} user={typing} />
  if (id === SYSTEM_CHAT) return strings.aboutAccount
  if (isServiceAccount(id)) return isOfficial(id, profile) && strings.officialAccount
  if (!isGroup(id))
    return isTrusted(id, profile)
      ? presenceLabel ||
          ((profile.contactName || profile.name) && <bdi>{formatPhoneNumber(id)}</bdi>)
      : strings.notInContacts
  if (members.length > MEMBER_NAMES_MAX) return strings.memberCount(members.length)
  const otherMembers = members
    .filter(({ user }) => user !== me)
    .map(({ user }) => <MemberName key={user} id={user} />)
  return members.length > 0 && [...otherMembers, strings.andYou]
}

/** Maximum number of member names in the subtitle. Larger groups show a member count instead. */
const MEMBER_NAMES_MAX = 8

function MemberName({ id }: { id: string }): ReactNode {
  return (
    <>
      <bdi>{shortName(id, useProfile(id))}</bdi>,{' '}
    </>
  )
}

/** Prompt for a message request: a stranger sent a message or added this user to a group. */
function MessageRequestPrompt({ chat, addedBy }: { chat: string; addedBy?: string }): ReactNode {
  const roost = useRoost()
  const decline = (): Promise<void> => declineRequest(roost, chat).then(() => navigateBack('#'))
  const blockAndLeave = (user: string): Promise<void> =>
    setBlocked(roost, user, true).then(() => navigateBack('#'))
  return (
    <div className="prompt">
      <p>
        {!isGroup(chat)
          ? strings.messageRequest
          : addedBy
            ? strings.groupRequest
            : strings.existingGroupRequest}
      </p>
      <div>
        <button type="button" className="button danger" onClick={() => attempt(decline)}>
          {isGroup(chat) ? strings.leave : strings.block}
        </button>
        {addedBy && (
          <button
            type="button"
            className="button danger"
            onClick={() => attempt(() => blockAndLeave(addedBy))}
          >
            {strings.blockAndLeave}
          </button>
        )}
        <button
          type="button"
          className="button primary"
          onClick={() => attempt(() => roost.updateChat(chat, { isMessageRequest: false }))}
        >
          {strings.accept}
        </button>
      </div>
    </div>
  )
}

/** Asks the user to accept a change to who can read the chat. Its messages wait until then. */
function PausedPrompt({ chat, reason }: { chat: string; reason: 'newKey' | 'downgraded' }) {
  const roost = useRoost()
  const isNewKey = reason === 'newKey'
  return (
    <div className="prompt" role="alert">
      <p>{strings.paused[reason]}</p>
      <div>
        {isNewKey && !isGroup(chat) && (
          <button type="button" className="button" onClick={() => navigate(verifyPath(chat))}>
            {strings.safetyNumber}
          </button>
        )}
        <button
          type="button"
          className={isNewKey ? 'button primary' : 'button danger'}
          onClick={() => attempt(() => roost.approveEncryptionChange(chat, reason))}
        >
          {isNewKey ? strings.accept : strings.sendUnencrypted}
        </button>
      </div>
    </div>
  )
}

function BlockedPrompt({ chat, name }: { chat: string; name: string }): ReactNode {
  const roost = useRoost()
  return (
    <div className="prompt">
      <p>{strings.youBlocked(name)}</p>
      <button
        type="button"
        className="button"
        onClick={() => attempt(() => setBlocked(roost, chat, false))}
      >
        {strings.unblock}
      </button>
    </div>
  )
}
