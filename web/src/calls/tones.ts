/** The ringtone, and the ringback tone that the caller hears. */

import { useEffect } from 'react'
import { storageName } from '../base_url'

interface Tone {
  periodS: number
  notes: [hz: number, startS: number, lengthS: number][]
}

const TONES: Record<'ring' | 'ringback', Tone> = {
  ring: {
    periodS: 2.4,
    notes: [880, 1109, 1319, 880, 1109, 1319].map((hz, index) => [hz, index * 0.18, 0.1]),
  },
  // The ringing tone of most countries (ITU-T E.180).
  ringback: { periodS: 4, notes: [[425, 0, 1]] },
}
/** Enough repetitions for the longest ringing. A hidden tab's timers would be late. */
const REPETITIONS = 30

/** Plays a tone for as long as it is set, in one of the browser's tabs. */
export function useTone(name: keyof typeof TONES | undefined): void {
  useEffect(() => {
    // Browsers block audio until the user has interacted with the page. Another tab may play it.
    if (!name || !navigator.userActivation.hasBeenActive) return
    const stop = new AbortController()
    const { signal } = stop
    const stopped = new Promise((resolve) => signal.addEventListener('abort', resolve))
    const play = async (): Promise<void> => {
      const audio = new AudioContext()
      schedule(audio, TONES[name])
      await stopped
      await audio.close()
    }
    navigator.locks
      .request(storageName('roost-ringtone'), { signal }, play)
      .catch((error) => signal.aborted || console.warn(error))
    return () => stop.abort()
  }, [name])
}

function schedule(audio: AudioContext, { periodS, notes }: Tone): void {
  const oscillator = new OscillatorNode(audio)
  const volume = new GainNode(audio, { gain: 0 })
  oscillator.connect(volume).connect(audio.destination)
  for (let repetition = 0; repetition < REPETITIONS; repetition++) {
    for (const [hz, startS, lengthS] of notes) {
      const atS = audio.currentTime + 0.1 + repetition * periodS + startS
      oscillator.frequency.setValueAtTime(hz, atS)
      volume.gain.setTargetAtTime(0.15, atS, 0.005).setTargetAtTime(0, atS + lengthS, 0.02)
    }
  }
  oscillator.start()
}
