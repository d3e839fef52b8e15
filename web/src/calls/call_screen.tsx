/**
 * A call. It either covers the app as a modal dialog, or sits above the chats, which stay usable.
 */

import { type ReactNode, type RefObject, useEffect, useRef, useState } from 'react'
import type { Call, Calls } from 'roost-sdk-js/calls'
import { Avatar } from '../components/avatar'
import { Icon, IconButton } from '../components/icon'
import { displayName } from '../display_names'
import { useProfile } from '../hooks'
import { formatDuration } from '../i18n'
import { strings } from '../i18n/calls'
import { errorMessage } from '../i18n/error_messages'
import { explain, isInThisTab } from './client'
import { Controls } from './controls'
import { useTone } from './tones'

/** Time for which the end of a call is shown, unless it has failed. */
const ENDED_SHOWN_MS = 3_000

interface CallScreenProps {
  calls: Calls
  call: Call
  onCover: (isCovered: boolean) => void
}

export function CallScreen({ calls, call, onCover }: CallScreenProps): ReactNode {
  const { chat, state, localVideo, remoteVideo } = call
  const profile = useProfile(chat)
  const name = displayName(chat, profile)
  const isIncoming = state === 'ringing' && !call.isOutgoing
  const dialog = useRef<HTMLDialogElement>(null)
  const [isExpanded, setExpanded] = useExpansion(dialog, call, onCover)
  const [isAccepting, setAccepting] = useState(false)
  // An error concerns only the state in which it occurred.
  const [error, setError] = useState<{ key: string; text: string }>()
  const errorKey = `${call.id} ${state}`
  const run = (action: () => unknown): void => {
    setError(undefined)
    new Promise((resolve) => resolve(action()))
      .catch(explain)
      .catch((cause) => setError({ key: errorKey, text: errorMessage(cause) }))
  }
  const accept = (isVideo: boolean): void => {
    if (isAccepting) return
    setAccepting(true)
    dialog.current?.focus()
    run(() => calls.accept({ isVideo }).finally(() => setAccepting(false)))
  }
  useTone(state !== 'ringing' || isAccepting ? undefined : isIncoming ? 'ring' : 'ringback')
  useLifetime(calls, call)
  const problem =
    (error?.key === errorKey && error.text) || (call.problem && strings.problems[call.problem])
  const classNames = ['call', isIncoming && 'incoming-call', remoteVideo && 'has-video']
  return (
    <dialog
      ref={dialog}
      className={classNames.filter(Boolean).join(' ')}
      aria-label={strings.callWith(name)}
      tabIndex={-1}
      onCancel={(event) => {
        event.preventDefault()
        setExpanded(false)
      }}
    >
      <Stream stream={call.remoteAudio} className="remote-audio" />
      <div className="call-stage">
        <Stream stream={remoteVideo} className="remote-video" />
        <Stream stream={localVideo} className="local-video" />
      </div>
      <header>
        <Avatar id={chat} profile={profile} />
        <div>
          <h2 className="truncate" dir="auto">
            {profile ? name : '\u00a0'}
          </h2>
          <Status call={call} isAccepting={isAccepting} />
        </div>
      </header>
      {state !== 'otherTab' && state !== 'ended' && (
        <IconButton
          icon="next"
          variant="resize"
          label={isExpanded ? strings.collapse : strings.expand}
          onPress={() => setExpanded(!isExpanded)}
        />
      )}
      {problem && (
        <p className="call-problem" role="alert">
          {problem}
        </p>
      )}
      <footer>
        <Controls calls={calls} call={call} run={run} onAccept={accept} />
      </footer>
    </dialog>
  )
}

function Status({ call, isAccepting }: { call: Call; isAccepting: boolean }): ReactNode {
  const { state, isOutgoing, isVideo, isEncrypted, endReason = 'hungUp', connectedAtMs = 0 } = call
  const incoming = isAccepting
    ? strings.states.connecting
    : strings[isVideo ? 'videoCall' : 'voiceCall'].incoming
  const text =
    state === 'ended'
      ? { ...strings.problems, ...strings.endReasons }[endReason]
      : state === 'ringing' && !isOutgoing
        ? incoming
        : strings.states[state]
  return (
    <>
      <p className="call-status">
        <span role="status" className={state === 'connected' ? 'visually-hidden' : undefined}>
          {text}
        </span>
        {state === 'connected' && <Duration sinceMs={connectedAtMs} />}
        {call.isPeerMuted && <span> · {strings.peerMuted}</span>}
      </p>
      {state !== 'ended' && (
        <p className={isEncrypted ? 'call-encryption' : 'call-encryption exposed'}>
          <Icon name={isEncrypted ? 'lock' : 'unlock'} />
          {isEncrypted ? strings.encryptionOn : strings.notEndToEnd}
        </p>
      )}
    </>
  )
}

function Duration({ sinceMs }: { sinceMs: number }): ReactNode {
  const [nowMs, setNow] = useState(Date.now)
  useEffect(() => {
    const timer = setInterval(() => setNow(Date.now()), 1_000)
    return () => clearInterval(timer)
  }, [])
  return <time>{formatDuration(Math.max(nowMs - sinceMs, 0))}</time>
}

/** Plays a stream that has either audio or video. */
function Stream({ stream, className }: { stream?: MediaStream; className: string }): ReactNode {
  const element = useRef<HTMLVideoElement>(null)
  useEffect(() => {
    if (element.current) element.current.srcObject = stream ?? null
  }, [stream])
  if (!stream) return null
  if (stream.getVideoTracks().length > 0)
    return <video ref={element} className={className} autoPlay muted playsInline />
  // biome-ignore lint/a11y/useMediaCaption: a live call has no captions
  return <audio ref={element} className={className} autoPlay />
}

/**
 * Opens the dialog, and returns whether it covers the app. By default it does while it rings, and
 * throughout on a phone.
 */
function useExpansion(
  dialog: RefObject<HTMLDialogElement | null>,
  { id, state, isOutgoing }: Call,
  onCover: (isCovered: boolean) => void,
): [boolean, (isExpanded: boolean) => void] {
  const isIncoming = state === 'ringing' && !isOutgoing
  const key = `${id} ${isIncoming}`
  const [choice, setChoice] = useState<{ key: string; isExpanded: boolean }>()
  const [isPhone] = useState(() => matchMedia('(max-width: 47.99rem)').matches)
  const isPassive = state === 'otherTab' || state === 'ended'
  const isExpanded = !isPassive && (choice?.key === key ? choice.isExpanded : isIncoming || isPhone)
  const [opener] = useState(() => document.activeElement as HTMLElement | null)
  // biome-ignore lint/correctness/useExhaustiveDependencies: a change of state must not move the focus
  useEffect(() => {
    const element = dialog.current
    if (!element) return
    // Closing a modal dialog returns the focus to where the user was typing.
    const wasOpen = element.open
    element.close()
    if (isExpanded) element.showModal()
    // Unlike `show`, this leaves the focus alone.
    else element.open = true
    // The first button must not get it: a space that the user is typing would press it.
    if (isExpanded || (!wasOpen && !isPassive)) element.focus()
    onCover(isExpanded)
    return () => onCover(false)
  }, [isExpanded])
  // Keep the focus when the focused button, or the whole call, disappears.
  // biome-ignore lint/correctness/useExhaustiveDependencies: the buttons depend on `state`
  useEffect(
    () => () => {
      if (document.activeElement === document.body) (dialog.current ?? opener)?.focus()
    },
    [state],
  )
  return [isExpanded, (isExpanded) => setChoice({ key, isExpanded })]
}

/** Asks before the page closes during a call, and dismisses a call that has ended normally. */
function useLifetime(calls: Calls, call: Call): void {
  const [isHere, { endReason }] = [isInThisTab(call), call]
  useEffect(() => {
    if (!isHere) return
    const ask = (event: Event): void => event.preventDefault()
    addEventListener('beforeunload', ask)
    return () => removeEventListener('beforeunload', ask)
  }, [isHere])
  useEffect(() => {
    if (!endReason || endReason === 'failed' || endReason === 'noRelay') return
    const timer = setTimeout(() => calls.dismiss(), ENDED_SHOWN_MS)
    return () => clearTimeout(timer)
  }, [calls, endReason])
}
