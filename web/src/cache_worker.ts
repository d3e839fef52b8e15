/**
 * Service worker that caches the app's files, so that the app opens offline or when its node is
 * down.
 *
 * Each build has its own cache, and a page gets all its files from one build: a new worker waits
 * until all pages that use the old worker are closed or the user accepts the update.
 */

import { baseUrl, storageName } from './base_url'

/**
 * `files` maps each path, relative to the base URL, to its digest. The paths in `onDemand` are
 * cached when they are first used, and the others during installation.
 */
declare const BUILD: { id: string; files: Record<string, string>; onDemand: string[] }

interface WorkerScope {
  skipWaiting(): Promise<void>
  addEventListener(
    type: 'message' | 'install' | 'activate',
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
const onDemand = new Set(BUILD.onDemand.map((path) => baseUrl() + path))

worker.addEventListener('install', (event) => {
  // During a rolling upgrade, nodes serve two builds. A file from the other build fails the
  // integrity check, and the browser retries the installation later.
  const requests = [...files]
    .filter(([url]) => !onDemand.has(url))
    .map(([url, integrity]) => new Request(url, { integrity, cache: 'no-cache' }))
  event.waitUntil(caches.open(cacheName).then((cache) => cache.addAll(requests)))
})

worker.addEventListener('message', (event) => event.waitUntil(worker.skipWaiting()))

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
  event.respondWith(respond(event.request, origin + pathname))
})

async function respond(request: Request, url: string): Promise<Response> {
  const cache = await caches.open(cacheName)
  const cached = await cache.match(url)
  if (cached || !onDemand.has(url)) return cached ?? fetch(request)
  const response = await fetch(url, { integrity: files.get(url) })
  // A full cache must not keep the user from exporting their chats.
  await cache.put(url, response.clone()).catch(console.warn)
  return response
}
