/**
 * Registers the service worker that caches the app, and offers an update once a newer build has
 * been downloaded.
 */

import { useSyncExternalStore } from 'react'

let waitingWorker: ServiceWorker | undefined
const listeners = new Set<() => void>()

export async function registerServiceWorker(): Promise<void> {
  const workers = navigator.serviceWorker
  if (!workers) return
  // Reload when the new worker activates, even if another tab triggered the update, because
  // activation deletes this build's cached files.
  workers.addEventListener('controllerchange', () => location.reload())
  const registration = await workers.register('worker.js')
  const checkWaiting = (): void => {
    waitingWorker = (registration.active && registration.waiting) ?? undefined
    for (const listener of listeners) listener()
  }
  const watchInstallation = (): void =>
    registration.installing?.addEventListener('statechange', checkWaiting)
  registration.addEventListener('updatefound', watchInstallation)
  watchInstallation()
  checkWaiting()
  // Check for updates whenever the app becomes visible, because an installed app can stay open for
  // weeks.
  document.addEventListener('visibilitychange', () => {
    if (!document.hidden && navigator.onLine) registration.update().catch(console.warn)
  })
}

/** Returns a function that switches to the new build, if one is waiting. */
export function useUpdate(): (() => void) | undefined {
  const worker = useSyncExternalStore(subscribe, () => waitingWorker)
  return worker && (() => worker.postMessage('skip-waiting'))
}

function subscribe(listener: () => void): () => void {
  listeners.add(listener)
  return () => listeners.delete(listener)
}
