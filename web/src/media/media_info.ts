/** Reads the length of audio or video, and captures a poster frame. */

import type { FileMetadata } from 'roost-sdk-js'

export type MediaInfo = Pick<FileMetadata, 'durationMs' | 'width' | 'height' | 'thumbnail'>

const STEP_TIMEOUT_MS = 10_000
/** The poster is part of the message, so a smaller size is tried if it is too large. */
const POSTER = { sides: [480, 240], quality: 0.6, bytesMax: 24_000 }

/** @throws Error if the browser cannot decode the file. */
export async function readMediaInfo(file: Blob): Promise<MediaInfo> {
  const video = document.createElement('video')
  const url = URL.createObjectURL(file)
  try {
    Object.assign(video, { muted: true, preload: 'auto', src: url })
    await nextEvent(video, 'loadedmetadata')
    const { duration, videoWidth: width, videoHeight: height } = video
    const durationMs = Number.isFinite(duration) ? Math.round(duration * 1000) : undefined
    if (!width) return { durationMs }
    // The first frame is often black.
    video.currentTime = Math.min(0.5, duration / 2)
    await nextEvent(video, 'seeked')
    return { durationMs, width, height, thumbnail: await capturePoster(video) }
  } finally {
    video.removeAttribute('src')
    video.load()
    URL.revokeObjectURL(url)
  }
}

function nextEvent(video: HTMLVideoElement, name: string): Promise<unknown> {
  return new Promise((resolve, reject) => {
    const fail = (): void => reject(new Error('cannot decode the file'))
    video.addEventListener(name, resolve)
    video.addEventListener('error', fail)
    setTimeout(fail, STEP_TIMEOUT_MS)
  })
}

async function capturePoster(video: HTMLVideoElement): Promise<Uint8Array | undefined> {
  const canvas = document.createElement('canvas')
  for (const side of POSTER.sides) {
    const scale = Math.min(1, side / Math.max(video.videoWidth, video.videoHeight))
    canvas.width = Math.ceil(video.videoWidth * scale)
    canvas.height = Math.ceil(video.videoHeight * scale)
    canvas.getContext('2d')?.drawImage(video, 0, 0, canvas.width, canvas.height)
    const jpeg = await new Promise<Blob | null>((resolve) =>
      canvas.toBlob(resolve, 'image/jpeg', POSTER.quality),
    )
    if (jpeg && jpeg.size <= POSTER.bytesMax) return new Uint8Array(await jpeg.arrayBuffer())
  }
  return undefined
}
