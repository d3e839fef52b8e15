/** The sound that announces a new message. */

import type { Message, Roost } from 'roost-sdk-js'
import { storageName } from './base_url'
import { alertDelayMs, isRinging } from './notifications'
import { currentChat } from './routes'
import { storageKey, withStorage } from './web_storage'

/** Minimum time between two sounds, across all tabs. */
const INTERVAL_MS = 2_000
const NOTES_HZ = [880, 1319]

const settingKey = (): string => storageKey('sound')

export const isSoundEnabled = (): boolean =>
  withStorage('localStorage', (storage) => storage.getItem(settingKey())) !== 'off'

export function setSoundEnabled(isOn: boolean): void {
  withStorage('localStorage', (storage) => storage.setItem(settingKey(), isOn ? 'on' : 'off'))
  if (isOn) playSound().catch(console.warn)
}

/** Plays the sound for each new message, unless its chat is muted or the user is looking at it. */
export function playSoundOnMessages(roost: Roost): void {
  const announce = async ({ chat, localId }: Message): Promise<void> => {
    // The user may have read the message in another tab or on another device by now.
    const isUnread = (await roost.getMessage(chat, localId))?.isUnread
    if (isUnread && !(await roost.getChat(chat)).isMuted) await playSound()
  }
  roost.onMessage((message) => {
    if (isRinging(message)) return
    if (!isSoundEnabled() || (currentChat() === message.chat && document.hasFocus())) return
    setTimeout(() => announce(message).catch(console.warn), alertDelayMs(roost))
  })
}

async function playSound(): Promise<void> {
  // Browsers block audio until the user has interacted with the page. Another tab may play it.
  if (!navigator.userActivation.hasBeenActive) return
  await navigator.locks.request(storageName('roost-sound'), { ifAvailable: true }, async (lock) => {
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
