/**
 * The audio that is playing. Its element belongs to the app rather than to a message, so playback
 * continues when the message leaves the screen.
 */

import {
  createContext,
  type ReactNode,
  type SyntheticEvent,
  useCallback,
  useMemo,
  useState,
} from 'react'
import type { MessageKey } from 'roost-sdk-js'
import { useFileUrl } from '../conversation/downloaded_files'
import { useMessagesById } from '../hooks'

interface Playback extends MessageKey {
  startMs: number
  /** Set once the file is on this device. */
  audio?: HTMLAudioElement
  isPlaying?: boolean
}

export const PlaybackContext = createContext<{
  playback?: Playback
  play: (playback: Playback) => void
}>({ play: () => {} })

let lastPlayed: HTMLMediaElement | undefined

export function pauseOthers({ currentTarget }: SyntheticEvent<HTMLMediaElement>): void {
  if (lastPlayed !== currentTarget) lastPlayed?.pause()
  lastPlayed = currentTarget
}

export function PlaybackProvider({ children }: { children: ReactNode }): ReactNode {
  const [playback, play] = useState<Playback>()
  const update = useCallback(
    (patch: Partial<Playback>) => play((current) => current && { ...current, ...patch }),
    [],
  )
  const attach = useCallback(
    (audio: HTMLAudioElement | null) => update({ audio: audio ?? undefined, isPlaying: false }),
    [update],
  )
  const { chat = '', localId = 0, startMs = 0 } = playback ?? {}
  const url = useFileUrl(useMessagesById(chat, playback ? [localId] : [])?.[0])
  return (
    <PlaybackContext value={useMemo(() => ({ playback, play }), [playback])}>
      {children}
      {/* biome-ignore lint/a11y/useMediaCaption: users do not send captions with their audio */}
      <audio
        key={url}
        ref={url ? attach : undefined}
        src={url}
        autoPlay
        onPlay={pauseOthers}
        onPlaying={() => update({ isPlaying: true })}
        onPause={() => update({ isPlaying: false })}
        onLoadedMetadata={({ currentTarget }) => {
          if (startMs > 0) currentTarget.currentTime = startMs / 1000
        }}
      />
    </PlaybackContext>
  )
}
