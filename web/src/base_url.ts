/** The app's base URL. A site may serve the app under a path such as /chat/. */

/**
 * Returns the base URL with a trailing slash. The page and the service workers are served directly
 * under it.
 */
export const baseUrl = (): string => new URL('.', location.href).href

/** Returns a storage name unique to this base URL, because all paths of an origin share storage. */
export function storageName(name: string): string {
  const { pathname } = new URL(baseUrl())
  return pathname === '/' ? name : `${name} ${pathname}`
}
