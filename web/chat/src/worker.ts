/**
 * Keeps the files of the app in the browser, so that it opens without a network, and when its node is dead.
 *
 * Each build has a cache of its own. A page gets all files of one build: a new worker waits until the pages of the old one are closed,
 * or the person asks for it.
 */

import { homeUrl, storageName } from './home'

/** `files` has the digest of each path, relative to the chat's base URL. */
declare const BUILD: { id: string; files: Record<string, string> }

interface Worker {
  skipWaiting(): Promise<void>
  addEventListener(type: 'message', listener: () => void): void
  addEventListener(type: 'install' | 'activate', listener: (event: { waitUntil: (work: Promise<unknown>) => void }) => void): void
  addEventListener(type: 'fetch', listener: (event: { request: Request; respondWith: (answer: Promise<Response>) => void }) => void): void
}

const worker = globalThis as unknown as Worker
const prefix = `${storageName('roost')}-`
const name = `${prefix}${BUILD.id}`
const files = new Map(Object.entries(BUILD.files).map(([path, digest]) => [homeUrl() + path, digest]))

worker.addEventListener('install', (event) => {
  // During an upgrade, nodes serve two builds. A file of the other one fails the installation, and the browser tries again later.
  const requests = [...files].map(([url, integrity]) => new Request(url, { integrity, cache: 'no-cache' }))
  event.waitUntil(caches.open(name).then((cache) => cache.addAll(requests)))
})

worker.addEventListener('message', () => void worker.skipWaiting())

worker.addEventListener('activate', (event) => {
  const old = caches.keys().then((names) => names.filter((other) => other.startsWith(prefix) && other !== name))
  event.waitUntil(old.then((names) => Promise.all(names.map((other) => caches.delete(other)))))
})

worker.addEventListener('fetch', (event) => {
  const { origin, pathname } = new URL(event.request.url)
  if (event.request.method !== 'GET' || !files.has(origin + pathname)) return
  const kept = caches.open(name).then((cache) => cache.match(pathname))
  event.respondWith(kept.then((answer) => answer ?? fetch(event.request)))
})
