// Steps that the tests of calls share.

import assert from 'node:assert/strict'
import { readResponse } from './app_driver.mjs'

/** Asks the test's parent process for something, and waits until that is done. */
export async function request(action, response) {
  console.log(action)
  await readResponse(response)
}

/** Allows the microphone and camera, and records the page's connections and tracks. */
export async function prepare(user, permissions = ['microphone', 'camera']) {
  await user.page.browserContext().overridePermissions(new URL(user.page.url()).origin, permissions)
  await user.page.evaluate(() => {
    if (window.connections) return
    Object.assign(window, { connections: [], tracks: [] })
    window.RTCPeerConnection = class extends RTCPeerConnection {
      constructor(configuration) {
        super(configuration)
        window.connections.push(this)
      }
    }
    const getUserMedia = navigator.mediaDevices.getUserMedia.bind(navigator.mediaDevices)
    navigator.mediaDevices.getUserMedia = async (constraints) => {
      // A small picture leaves CPU for the tests that run at the same time.
      const video = constraints.video && { width: 160, height: 120, frameRate: 10 }
      const stream = await getUserMedia({ ...constraints, video })
      window.tracks.push(...stream.getTracks())
      return stream
    }
  })
}

/** Presses a button of the call, which may have the same name as one in the chat. */
export const pressInCall = (user, label) =>
  user.page.locator(`.call ::-p-aria([name="${label}"][role="button"])`).click()

export const waitForCall = (user, text) =>
  user.until((text) => document.querySelector('.call')?.textContent.includes(text), text)

export const waitForNoCall = (user) => user.until(() => !document.querySelector('.call'))

/** Waits until the call is over, and has released the devices and its connection. */
export async function waitForEnd(user, text = 'Call ended') {
  await waitForCall(user, text)
  await user.until(
    () =>
      window.tracks.every(({ readyState }) => readyState === 'ended') &&
      window.connections.every(({ signalingState }) => signalingState === 'closed'),
  )
}

/** Waits until the chat's last entry for a call matches a pattern. */
export const waitForEntry = (user, pattern) =>
  user.until((pattern) => {
    const entry = [...document.querySelectorAll('.call-entry p')].at(-1)
    const parts = [...(entry?.childNodes ?? [])].slice(0, -1).map((it) => it.textContent)
    return new RegExp(`^${pattern}$`).test(parts.join(' ').trim())
  }, pattern)

/** Returns the counters of what a user has received in the last call. */
export function received(user) {
  return user.page.evaluate(async () => {
    const reports = [...(await window.connections.at(-1).getStats()).values()]
    const inbound = (kind) => reports.find((it) => it.type === 'inbound-rtp' && it.kind === kind)
    return {
      frames: inbound('video')?.framesDecoded ?? 0,
      energy: inbound('audio')?.totalAudioEnergy ?? 0,
    }
  })
}

/** Waits until these counters have risen for each user, and returns them. */
export function expectMedia(users, names = ['frames', 'energy']) {
  const steps = { frames: 5, energy: 0.01 }
  const wait = async (user) => {
    await user.page.waitForSelector('.call time')
    const before = await received(user)
    for (let attempt = 0; attempt < 300; attempt++) {
      const now = await received(user)
      if (names.every((name) => now[name] >= before[name] + steps[name])) return now
      await new Promise((resolve) => setTimeout(resolve, 100))
    }
    assert.fail(`${user.name} is stuck at ${JSON.stringify(await received(user))}`)
  }
  return Promise.all(users.map(wait))
}

/** Checks that a user has learned only the relay's address in the last call. */
export async function expectOnlyRelay(user) {
  const sdp = await user.page.evaluate(() => window.connections.at(-1).remoteDescription.sdp)
  for (const line of sdp.match(/^a=candidate:.*/gm))
    assert.match(line, / typ relay raddr 0\.0\.0\.0 /)
}
