/** The sound that announces a new message. */

import type { Roost } from 'roost-sdk-js'
import { storageName } from './base_url'
import { currentChat } from './routes'
import { withStorage } from './web_storage'

/** Minimum time between two sounds, across all tabs. */
const INTERVAL_MS = 2_000
const NOTES_HZ = [880, 1319]

const settingKey = (): string => storageName('roost-sound')

export const isSoundEnabled = (): boolean =>
  withStorage('localStorage', (storage) => storage.getItem(settingKey())) !== 'off'

export function setSoundEnabled(isOn: boolean): void {
  withStorage('localStorage', (storage) => storage.setItem(settingKey(), isOn ? 'on' : 'off'))
  if (isOn) void playSound().catch(console.warn)
}

/** Plays the sound for each new message, unless its chat is muted or the user is looking at it. */
export function playSoundOnMessages(roost: Roost): void {
  // Sort keys are based on the time in microseconds.
  const startKey = Date.now() * 1000
  const announcedKeys = new Map<string, number>()
  roost.subscribe(async (event) => {
    for (const id of event.type === 'changed' ? event.chats : []) {
      const { lastIncoming, lastMessage, isMuted, unread } = await roost.getChat(id)
      if (!lastIncoming || lastIncoming.sortKey <= (announcedKeys.get(id) ?? startKey)) continue
      announcedKeys.set(id, lastIncoming.sortKey)
      const isSeen = currentChat() === id ? document.hasFocus() : unread === 0
      if (!isMuted && !isSeen && !lastMessage?.isImported && isSoundEnabled())
        void playSound().catch(console.warn)
    }
  })
}

async function playSound(): Promise<void> {
  // Browsers block audio until the user has interacted with the page. Another tab may play it.
  if (!navigator.userActivation.hasBeenActive) return
  await navigator.locks.request(settingKey(), { ifAvailable: true }, async (lock) => {
    if (!lock) return
    const audio = new AudioContext()
    for (const [index, frequency] of NOTES_HZ.entries()) {
      const startsAt = audio.currentTime + 0.05 + index * 0.11
      const tone = new OscillatorNode(audio, { frequency })
      const volume = new GainNode(audio, { gain: 0 })
      volume.gain.setTargetAtTime(0.15, startsAt, 0.005).setTargetAtTime(0, startsAt + 0.03, 0.08)
      tone.connect(volume).connect(audio.destination)
      tone.start(startsAt)
    }
    await new Promise((resolve) => setTimeout(resolve, INTERVAL_MS))
    await audio.close()
  })
}
