/** Plays voice messages, audio and video in place. A file is decoded only when it is played. */

import { type ReactNode, type SyntheticEvent, useEffect, useRef, useState } from 'react'
import { type FileInfo, type MessageView, mediaKind } from 'roost-client'
import { IconButton } from '../components/icon'
import { useThumbnailUrl } from '../components/thumbnail_url'
import { useFileUrl } from '../conversation/downloaded_files'
import { imageBoxStyle } from '../conversation/image_box'
import { isUploadPending, ProgressRing, useProgress } from '../conversation/transfer_progress'
import { useRoost } from '../hooks'
import { formatBytes, formatDuration, language, strings } from '../i18n'
import { resample, Waveform } from './waveform'

const BAR_COUNT = 32
const SPEED = { step: 0.5, max: 2 }

interface ViewProps {
  file: FileInfo
  /** Set once the user has pressed play and the content is on this device. */
  url?: string
  /** Replaces the play button during a transfer. */
  progressRing: ReactNode
  /** The timestamp and tick. */
  meta: ReactNode
  onStart: () => void
  onError: () => void
}

let lastPlayed: HTMLMediaElement | undefined

function pauseOthers({ currentTarget }: SyntheticEvent<HTMLMediaElement>): void {
  if (lastPlayed !== currentTarget) lastPlayed?.pause()
  lastPlayed = currentTarget
}

/** `fallback` is shown if the browser cannot play the file. */
export function Player(props: {
  message: MessageView
  file: FileInfo
  meta: ReactNode
  fallback: ReactNode
}): ReactNode {
  const { message, file, meta, fallback } = props
  const roost = useRoost()
  const [state, setState] = useState<'idle' | 'started' | 'failed'>('idle')
  const url = useFileUrl(message, state === 'started')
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
    if (!file.isDownloaded) void roost.download(message)
  }
  const progressRing = isUploadPending(message, file) ? (
    <ProgressRing
      progress={progress}
      label={strings.cancelFile(file.name)}
      onPress={() => void roost.deleteLocally(message)}
    />
  ) : (
    state === 'started' && !file.isDownloaded && <ProgressRing progress={progress} />
  )
  const View = mediaKind(file) === 'video' ? VideoView : AudioView
  return (
    <View
      file={file}
      url={url}
      progressRing={progressRing}
      meta={meta}
      onStart={start}
      onError={() => setState('failed')}
    />
  )
}

/** Returns the playing time if it is known, and the size if the file must be downloaded first. */
const describe = ({ isDownloaded, sizeBytes }: FileInfo, timeMs = 0): string =>
  [timeMs && formatDuration(timeMs), !(isDownloaded && timeMs) && formatBytes(sizeBytes)]
    .filter(Boolean)
    .join(' · ')

function VideoView({ file, url, progressRing, meta, onStart, onError }: ViewProps): ReactNode {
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

function AudioView({ file, url, progressRing, meta, onStart, onError }: ViewProps): ReactNode {
  const audio = useRef<HTMLAudioElement>(null)
  const [isPlaying, setPlaying] = useState(false)
  const [positionMs, setPositionMs] = useState(0)
  const [durationMs, setDurationMs] = useState(file.durationMs ?? 0)
  const [speed, setSpeed] = useState(1)
  useEffect(() => {
    if (audio.current) audio.current.playbackRate = audio.current.defaultPlaybackRate = speed
  }, [speed])
  const toggle = (): void => {
    if (!url) onStart()
    else if (isPlaying) audio.current?.pause()
    else void audio.current?.play().catch(console.warn)
  }
  const seek = (ms: number): void => {
    setPositionMs(ms)
    if (audio.current) audio.current.currentTime = ms / 1000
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
          {url && (
            <button
              type="button"
              className="speed"
              title={strings.speed}
              onClick={() => setSpeed(speed < SPEED.max ? speed + SPEED.step : 1)}
            >
              {speed.toLocaleString(language)}×
            </button>
          )}
          {meta}
        </span>
      </span>
      {/* biome-ignore lint/a11y/useMediaCaption: users do not send captions with their audio */}
      <audio
        ref={audio}
        src={url}
        autoPlay
        onPlay={pauseOthers}
        onPlaying={() => setPlaying(true)}
        onPause={() => setPlaying(false)}
        onLoadedMetadata={() => positionMs > 0 && seek(positionMs)}
        onTimeUpdate={({ currentTarget: { ended, currentTime } }) =>
          setPositionMs(ended ? 0 : currentTime * 1000)
        }
        // Some browsers do not store the length in their recordings.
        onDurationChange={({ currentTarget: { duration } }) =>
          Number.isFinite(duration) && setDurationMs(duration * 1000)
        }
        onError={onError}
      />
    </div>
  )
}
