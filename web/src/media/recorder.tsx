/** Records a voice message. The microphone is on only while the user can see this component. */

import { type ReactNode, useEffect, useRef, useState } from 'react'
import { type Attachment, WAVEFORM_LENGTH_MAX } from 'roost-sdk-js'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { IconButton } from '../components/icon'
import { formatDuration, strings } from '../i18n'
import { resample, Waveform } from './waveform'

/** In order of preference. Each browser engine records at least one of them. */
const FORMATS = ['audio/webm;codecs=opus', 'audio/mp4', 'audio/ogg;codecs=opus']
const BITS_PER_SECOND = 32_000
const SAMPLE_INTERVAL_MS = 100
/** The recording stops after this time, and can then be sent or discarded. */
const DURATION_MAX_MS = 30 * 60_000
const VISIBLE_LEVELS_MAX = 140

export interface RecorderProps {
  onSend: (recording: Attachment) => Promise<void>
  onClose: (error?: string) => void
}

interface Progress {
  levels: number[]
  durationMs: number
  isStopped?: boolean
}

export function Recorder({ onSend, onClose }: RecorderProps): ReactNode {
  const action = useAsyncAction()
  const section = useRef<HTMLElement>(null)
  const [{ levels, durationMs, isStopped }, setProgress] = useState<Progress>({
    levels: [],
    durationMs: 0,
  })
  const finish = useRef<() => Promise<Attachment>>(undefined)
  // biome-ignore lint/correctness/useExhaustiveDependencies: records once, on mount
  useEffect(() => {
    const stop = new AbortController()
    section.current?.focus()
    const recording = record(stop.signal, () => isSeen(section.current), setProgress)
    recording.catch(({ name }: Error) => {
      if (!stop.signal.aborted)
        onClose(name === 'NotAllowedError' ? strings.microphoneBlocked : strings.noMicrophone)
    })
    finish.current = () => {
      stop.abort()
      return recording
    }
    return () => stop.abort()
  }, [])
  const canSend = levels.length >= 3 && !action.isBusy
  const send = (): void =>
    action.run(async () => {
      if (finish.current) await onSend(await finish.current())
      onClose()
    })
  return (
    <section
      ref={section}
      tabIndex={-1}
      className="composer recorder"
      aria-label={strings.recording}
      onKeyDown={({ key, target, currentTarget }) => {
        if (key === 'Escape') onClose()
        if (key === 'Enter' && target === currentTarget && canSend) send()
      }}
    >
      <div className="field">
        <IconButton
          icon="trash"
          label={strings.discardRecording}
          isDisabled={action.isBusy}
          onPress={() => onClose()}
        />
        <time role="timer" className={isStopped ? 'stopped' : undefined}>
          {formatDuration(durationMs)}
        </time>
        {action.error ? (
          <ErrorMessage text={action.error} />
        ) : (
          <Waveform levels={levels.slice(-VISIBLE_LEVELS_MAX)} progress={1} />
        )}
      </div>
      <IconButton
        icon="send"
        variant="primary"
        label={strings.send}
        isDisabled={!canSend}
        onPress={send}
      />
    </section>
  )
}

/** Whether an element is rendered in a visible tab, and no dialog covers the page. */
function isSeen(element: HTMLElement | null): boolean {
  if (document.hidden || !element?.offsetParent) return false
  return !(element.getRootNode() as Document).querySelector('dialog:modal')
}

/**
 * Records until `stop` is aborted, `isVisible` returns false, the time limit is reached or the
 * microphone is unplugged.
 */
async function record(
  stop: AbortSignal,
  isVisible: () => boolean,
  onProgress: (progress: Progress) => void,
): Promise<Attachment> {
  const stream = await navigator.mediaDevices.getUserMedia({ audio: true })
  let audio: AudioContext | undefined
  try {
    stop.throwIfAborted()
    audio = new AudioContext()
    const analyser = new AnalyserNode(audio, { fftSize: 4096 })
    audio.createMediaStreamSource(stream).connect(analyser)
    const mimeType = FORMATS.find((format) => MediaRecorder.isTypeSupported(format))
    const recorder = new MediaRecorder(stream, { mimeType, audioBitsPerSecond: BITS_PER_SECOND })
    recorder.start()
    stop.addEventListener('abort', () => recorder.stop())
    const startedAtMs = performance.now()
    const elapsedMs = (): number => Math.round(performance.now() - startedAtMs)
    const levels: number[] = []
    const timer = setInterval(() => {
      levels.push(readLevel(analyser))
      onProgress({ levels, durationMs: elapsedMs() })
      if (elapsedMs() >= DURATION_MAX_MS || !isVisible()) recorder.stop()
    }, SAMPLE_INTERVAL_MS)
    const { data } = await new Promise<BlobEvent>((resolve) =>
      recorder.addEventListener('dataavailable', resolve),
    )
    clearInterval(timer)
    onProgress({ levels, durationMs: elapsedMs(), isStopped: true })
    const [type = ''] = (mimeType ?? data.type).split(';')
    return {
      name: type.replace('audio/', 'voice.'),
      content: data.slice(0, data.size, type),
      durationMs: elapsedMs(),
      waveform: Uint8Array.from(resample(levels, WAVEFORM_LENGTH_MAX)),
    }
  } finally {
    for (const track of stream.getTracks()) track.stop()
    audio?.close().catch(console.warn)
  }
}

/** Returns the current peak from 0 to 255, on a scale that keeps quiet speech visible. */
function readLevel(analyser: AnalyserNode): number {
  const samples = new Float32Array(analyser.fftSize)
  analyser.getFloatTimeDomainData(samples)
  return Math.round(255 * Math.sqrt(Math.min(1, Math.max(0, ...samples))))
}
