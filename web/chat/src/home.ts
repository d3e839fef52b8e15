/** The location of the chat, which a site may serve below a path such as /chat/. */

/** The base URL, with a trailing slash. The page and the service workers are all directly in it. */
export const homeUrl = (): string => new URL('.', location.href).href

/** Returns a storage name unique to this base URL: all paths of an origin share storage. */
export function storageName(name: string): string {
  const { pathname } = new URL(homeUrl())
  return pathname === '/' ? name : `${name} ${pathname}`
}
