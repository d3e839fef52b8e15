/** Installs the service worker that keeps the app's files, and offers the next build when that worker has it. */

import { useSyncExternalStore } from 'react'

let waiting: ServiceWorker | undefined
const listeners = new Set<() => void>()

export async function keepFiles(): Promise<void> {
  const workers = navigator.serviceWorker
  if (!workers) return
  // The files of this page's build are gone when the next worker takes over, also if another tab has asked for it.
  workers.addEventListener('controllerchange', () => location.reload())
  const registration = await workers.register('worker.js')
  const look = (): void => {
    waiting = (registration.active && registration.waiting) ?? undefined
    for (const listener of listeners) listener()
  }
  const watch = (): void => registration.installing?.addEventListener('statechange', look)
  registration.addEventListener('updatefound', watch)
  watch()
  look()
  // An installed app stays open for weeks.
  document.addEventListener('visibilitychange', () => {
    if (!document.hidden && navigator.onLine) registration.update().catch(console.warn)
  })
}

/** The function that changes to the next build, if one waits. */
export function useUpdate(): (() => void) | undefined {
  const worker = useSyncExternalStore(listen, () => waiting)
  return worker && (() => worker.postMessage('take over'))
}

function listen(listener: () => void): () => void {
  listeners.add(listener)
  return () => listeners.delete(listener)
}
