/** Plays voice messages, audio and video in place. A file is decoded only when it is played. */

import { type ReactNode, use, useEffect, useState } from 'react'
import { type FileMetadata, type Message, mediaKind } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { IconButton } from '../components/icon'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { useFileUrl } from '../conversation/downloaded_files'
import { imageBoxStyle } from '../conversation/image_box'
import { isUploadPending, ProgressRing, useProgress } from '../conversation/transfer_progress'
import { useRoost } from '../hooks'
import { formatBytes, formatDuration, language, strings } from '../i18n'
import { PlaybackContext, pauseOthers } from './playback'
import { resample, Waveform } from './waveform'

const BAR_COUNT = 32
const SPEED = { step: 0.5, max: 2 }

interface ViewProps {
  message: Message
  file: FileMetadata
  /** Whether the user has pressed play. */
  isStarted: boolean
  /** Replaces the play button during a transfer. */
  progressRing: ReactNode
  /** The timestamp and tick. */
  meta: ReactNode
  onStart: () => void
  onError: () => void
}

/** `fallback` is shown if the browser cannot play the file. */
export function Player(props: {
  message: Message
  file: FileMetadata
  meta: ReactNode
  fallback: ReactNode
}): ReactNode {
  const { message, file, meta, fallback } = props
  const roost = useRoost()
  const [state, setState] = useState<'idle' | 'started' | 'failed'>('idle')
  const progress = useProgress(message) ?? 0
  if (state === 'failed')
    return (
      <>
        {fallback}
        <p className="tombstone" role="alert">
          {strings.cannotPlay}
        </p>
      </>
    )
  const start = (): void => {
    setState('started')
    if (!file.isDownloaded) attempt(() => roost.download(message))
  }
  const progressRing = isUploadPending(message, file) ? (
    <ProgressRing
      progress={progress}
      label={strings.cancelFile(file.name)}
      onPress={() => roost.deleteLocally(message)}
    />
  ) : (
    state === 'started' && !file.isDownloaded && <ProgressRing progress={progress} />
  )
  const View = mediaKind(file) === 'video' ? VideoView : AudioView
  return (
    <View
      message={message}
      file={file}
      isStarted={state === 'started'}
      progressRing={progressRing}
      meta={meta}
      onStart={start}
      onError={() => setState('failed')}
    />
  )
}

/** Returns the playing time if it is known, and the size if the file must be downloaded first. */
const describe = ({ isDownloaded, sizeBytes }: FileMetadata, timeMs = 0): string =>
  [timeMs && formatDuration(timeMs), !(isDownloaded && timeMs) && formatBytes(sizeBytes)]
    .filter(Boolean)
    .join(' · ')

function VideoView(props: ViewProps): ReactNode {
  const { message, file, isStarted, progressRing, meta, onStart, onError } = props
  const url = useFileUrl(message, isStarted)
  const poster = useThumbnailUrl(file.thumbnail)
  return (
    <div className="image-frame video" style={imageBoxStyle(file)}>
      {url ? (
        // biome-ignore lint/a11y/useMediaCaption: users do not send captions with their videos
        <video
          src={url}
          poster={poster}
          aria-label={file.name}
          controls
          autoPlay
          playsInline
          onPlay={pauseOthers}
          // A browser that lacks the video codec plays only the sound.
          onLoadedData={({ currentTarget }) => currentTarget.videoWidth === 0 && onError()}
          onError={onError}
        />
      ) : (
        <>
          {poster && <img src={poster} alt="" draggable={false} />}
          {progressRing || (
            <IconButton icon="play" label={`${strings.play}: ${file.name}`} onPress={onStart} />
          )}
          <span className="meta length">{describe(file, file.durationMs)}</span>
        </>
      )}
      {meta}
    </div>
  )
}

function AudioView({ message, file, progressRing, meta, onStart, onError }: ViewProps): ReactNode {
  const { chat, localId } = message
  const { playback, play } = use(PlaybackContext)
  const isCurrent = playback?.chat === chat && playback.localId === localId
  const { audio, isPlaying } = isCurrent ? playback : {}
  const [positionMs, setPositionMs] = useState(0)
  const [durationMs, setDurationMs] = useState(file.durationMs ?? 0)
  const [speed, setSpeed] = useState(1)
  useEffect(() => {
    if (!audio) return
    const update = (): void => {
      if (audio.error) onError()
      if (audio.readyState > 0) setPositionMs(audio.ended ? 0 : audio.currentTime * 1000)
      // Some browsers do not store the length in their recordings.
      if (Number.isFinite(audio.duration)) setDurationMs(audio.duration * 1000)
      setSpeed(audio.playbackRate)
    }
    const listeners = new AbortController()
    for (const type of ['timeupdate', 'durationchange', 'ratechange', 'error'])
      audio.addEventListener(type, update, { signal: listeners.signal })
    update()
    return () => listeners.abort()
  }, [audio, onError])
  const toggle = (): void => {
    if (isPlaying) audio?.pause()
    else if (audio) audio.play().catch(console.warn)
    else {
      onStart()
      play({ chat, localId, startMs: positionMs })
    }
  }
  const seek = (ms: number): void => {
    setPositionMs(ms)
    if (audio) audio.currentTime = ms / 1000
  }
  return (
    <div className="file audio">
      {progressRing || (
        <IconButton
          icon={isPlaying ? 'pause' : 'play'}
          variant="primary"
          label={isPlaying ? strings.pause : strings.play}
          onPress={toggle}
        />
      )}
      <span>
        {!file.waveform && (
          <b className="truncate" dir="auto">
            {file.name}
          </b>
        )}
        <span className="seek-bar">
          <Waveform
            levels={resample([...(file.waveform ?? [])], BAR_COUNT)}
            progress={positionMs / durationMs}
          />
          <input
            type="range"
            aria-label={strings.position}
            aria-valuetext={formatDuration(positionMs)}
            max={durationMs}
            step="any"
            value={positionMs}
            onChange={({ target }) => seek(target.valueAsNumber)}
          />
        </span>
        <span className="file-footer">
          <small className="numeric">{describe(file, positionMs || durationMs)}</small>
          {audio && (
            <button
              type="button"
              className="speed"
              title={strings.speed}
              onClick={() => {
                audio.playbackRate = speed < SPEED.max ? speed + SPEED.step : 1
              }}
            >
              {speed.toLocaleString(language)}×
            </button>
          )}
          {meta}
        </span>
      </span>
    </div>
  )
}
