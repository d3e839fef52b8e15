/**
 * Service worker that caches the app's files, so that the app opens offline or when its node is
 * down.
 *
 * Each build has its own cache, and a page gets all its files from one build: a new worker waits
 * until all pages that use the old worker are closed or the user accepts the update.
 */

import { baseUrl, storageName } from './base_url'

/** `files` maps each path, relative to the base URL, to its digest. */
declare const BUILD: { id: string; files: Record<string, string> }

interface WorkerScope {
  skipWaiting(): Promise<void>
  addEventListener(type: 'message', listener: () => void): void
  addEventListener(
    type: 'install' | 'activate',
    listener: (event: { waitUntil: (promise: Promise<unknown>) => void }) => void,
  ): void
  addEventListener(
    type: 'fetch',
    listener: (event: {
      request: Request
      respondWith: (response: Promise<Response>) => void
    }) => void,
  ): void
}

const worker = globalThis as unknown as WorkerScope
const prefix = `${storageName('roost')}-`
const cacheName = `${prefix}${BUILD.id}`
const files = new Map(
  Object.entries(BUILD.files).map(([path, digest]) => [baseUrl() + path, digest]),
)

worker.addEventListener('install', (event) => {
  // During a rolling upgrade, nodes serve two builds. A file from the other build fails the
  // integrity check, and the browser retries the installation later.
  const requests = [...files].map(
    ([url, integrity]) => new Request(url, { integrity, cache: 'no-cache' }),
  )
  event.waitUntil(caches.open(cacheName).then((cache) => cache.addAll(requests)))
})

worker.addEventListener('message', () => void worker.skipWaiting())

worker.addEventListener('activate', (event) => {
  const outdatedNames = caches
    .keys()
    .then((names) => names.filter((other) => other.startsWith(prefix) && other !== cacheName))
  event.waitUntil(
    outdatedNames.then((names) => Promise.all(names.map((other) => caches.delete(other)))),
  )
})

worker.addEventListener('fetch', (event) => {
  const { origin, pathname } = new URL(event.request.url)
  if (event.request.method !== 'GET' || !files.has(origin + pathname)) return
  const cached = caches.open(cacheName).then((cache) => cache.match(pathname))
  event.respondWith(cached.then((response) => response ?? fetch(event.request)))
})
