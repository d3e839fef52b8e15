/** The microphone and the camera of a call. */

import type { DeviceProblem } from './types.js'

export type MediaKind = 'audio' | 'video'

const CONSTRAINTS = { audio: true, video: { facingMode: 'user' } }

export class LocalMedia {
  /** A stream with one track for each device that is on. */
  readonly streams: Partial<Record<MediaKind, MediaStream>> = {}
  isMuted = false
  /** The last failure, until that device has been started or stopped. */
  problem?: DeviceProblem
  /** The latest request for each device. An earlier one that succeeds late is undone. */
  readonly #requests: Partial<Record<MediaKind, object>> = {}

  constructor(private readonly onChange: () => void) {}

  /** Starts the devices, with one prompt if both work. A failure sets `problem`. */
  async start(...kinds: MediaKind[]): Promise<void> {
    const request = {}
    for (const kind of kinds) this.#requests[kind] = request
    const isWanted = (kind: string): boolean => this.#requests[kind as MediaKind] === request
    try {
      const constraints = Object.fromEntries(kinds.map((kind) => [kind, CONSTRAINTS[kind]]))
      for (const track of (await navigator.mediaDevices.getUserMedia(constraints)).getTracks()) {
        if (isWanted(track.kind)) this.#use(track)
        else track.stop()
      }
    } catch (error) {
      const [kind = 'audio', other] = kinds
      if (!isWanted(kind)) return
      this.problem = toProblem(other ?? kind, error)
      // The error does not name its device. Blame the other one if this one works alone.
      if (other) return this.start(kind)
    }
    this.onChange()
  }

  stop(kind: MediaKind): void {
    for (const track of this.streams[kind]?.getTracks() ?? []) track.stop()
    this.streams[kind] = this.#requests[kind] = undefined
    if (this.problem?.startsWith(deviceOf(kind))) this.problem = undefined
  }

  setMuted(isMuted: boolean): void {
    this.isMuted = isMuted
    for (const track of this.streams.audio?.getTracks() ?? []) track.enabled = !isMuted
  }

  #use(track: MediaStreamTrack): void {
    const kind = track.kind as MediaKind
    this.stop(kind)
    this.streams[kind] = new MediaStream([track])
    this.setMuted(this.isMuted)
    // A headset was unplugged, or the permission was revoked.
    track.onended = () => {
      this.stop(kind)
      void this.start(kind)
    }
  }
}

const deviceOf = (kind: MediaKind) => (kind === 'audio' ? 'microphone' : 'camera')

/** See "getUserMedia" in the W3C's Media Capture and Streams, section 10.2. */
function toProblem(kind: MediaKind, error: unknown): DeviceProblem {
  const { name } = error as Error
  if (name === 'NotAllowedError' || name === 'SecurityError') return `${deviceOf(kind)}Denied`
  return `${deviceOf(kind)}${name === 'NotFoundError' ? 'Missing' : 'Unavailable'}`
}
