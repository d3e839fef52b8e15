// Recording and playing voice messages, and playing audio and video in place.
//
//     node voice_and_video.mjs URL ANN BOB

import assert from 'node:assert/strict'
import { runTest, signUpAnnAndBob } from './app_driver.mjs'

const RECORD = 'Record a voice message'

async function recordVoice(ann) {
  const context = ann.page.browserContext()
  await context.overridePermissions(process.argv[2], [])
  await ann.press(RECORD)
  await ann.waitForText('Allow the microphone')
  await context.overridePermissions(process.argv[2], ['microphone'])
  await ann.page.evaluate(() => {
    const getUserMedia = navigator.mediaDevices.getUserMedia.bind(navigator.mediaDevices)
    navigator.mediaDevices.getUserMedia = async (options) =>
      (window.microphone = await getUserMedia(options))
  })
  for (const [button, bars] of [
    ['Discard the recording', 1],
    ['Send', 30],
  ]) {
    await ann.press(RECORD)
    await ann.page.waitForSelector(`.recorder .waveform i:nth-child(${bars})`)
    if (button === 'Send') await ann.review('recording')
    await ann.press(button)
    await ann.until(() => !window.microphone.active)
  }
}

async function playVoice(bob) {
  await bob.accept('Voice message')
  await bob.page.waitForSelector('.waveform')
  assert.equal((await bob.page.$$('.bubble')).length, 1)
  const levels = await bob.page.$$eval('.waveform i', (bars) =>
    bars.map(({ style }) => style.blockSize),
  )
  assert.ok(new Set(levels).size > 1, 'the waveform follows the beeps of the fake microphone')
  await bob.press('Play')
  await bob.press('1×')
  await bob.until(() => {
    const { ended, playbackRate } = document.querySelector('audio')
    return ended && playbackRate === 1.5
  })
  await bob.page.click('.seek-bar')
  await bob.until(() => {
    const { currentTime, duration } = document.querySelector('audio')
    return Math.abs(currentTime / duration - 0.5) < 0.1
  })
}

/** Attaches a file that `create` returns in the page, and sends it. */
async function send(user, create, caption) {
  await user.page.$eval(
    'input[multiple]',
    (input, file) => {
      const selection = new DataTransfer()
      selection.items.add(file)
      input.files = selection.files
      input.dispatchEvent(new Event('change', { bubbles: true }))
    },
    await user.page.evaluateHandle(create),
  )
  await user.sendText(caption)
}

async function filmSunrise() {
  const canvas = Object.assign(document.createElement('canvas'), { width: 320, height: 180 })
  const context = canvas.getContext('2d')
  const recorder = new MediaRecorder(canvas.captureStream(), { mimeType: 'video/webm' })
  recorder.start()
  for (let frame = 0; frame < 40; frame++) {
    context.fillStyle = 'slateblue'
    context.fillRect(0, 0, 320, 180)
    context.fillStyle = 'orange'
    context.fill(new Path2D(`M60 ${150 - 3 * frame}a30 30 0 1 0 1 0`))
    await new Promise((resolve) => setTimeout(resolve, 50))
  }
  recorder.stop()
  const { data } = await new Promise((resolve) => (recorder.ondataavailable = resolve))
  return new File([data], 'sunrise.webm', { type: 'video/webm' })
}

await runTest(async () => {
  const [ann, bob] = await signUpAnnAndBob()
  await ann.startChat(bob.phone)
  await recordVoice(ann)
  await playVoice(bob)

  await send(ann, filmSunrise, 'This morning')
  await send(ann, () => new File(['not audio'], 'song.mp3', { type: 'audio/mpeg' }), 'Listen')
  await bob.waitForText('song.mp3')
  await bob.until(() => document.querySelector('.video img')?.naturalWidth === 320)
  await ann.review('media-sent')
  await bob.review('media')
  await bob.press('Play: sunrise.webm')
  await bob.until(() => document.querySelector('video')?.ended)
  const seekedTo = await bob.page.$eval(
    'video',
    (video) =>
      new Promise((resolve) => {
        video.onseeked = () => resolve(video.currentTime)
        video.currentTime = 0.5
      }),
  )
  assert.equal(seekedTo, 0.5)
  await bob.page.locator('.audio:has(b) button').click()
  await bob.waitForText('This browser cannot play the file')
  await bob.page.waitForSelector('.file-link')
  await bob.review('media-played')
})
