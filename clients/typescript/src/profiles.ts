/**
 * Fetches the names and avatars of users and groups. Fetches are triggered by reads and batched.
 */

import { type AccountsClient, ServerError } from './accounts.js'
import { safeThumbnail } from './core/image_headers.js'
import { markAmbiguousNames } from './core/names.js'
import { type CachedProfile, isGroup, SYSTEM_CHAT, type WriteTransaction } from './core/store.js'
import type { Profile } from './gen/roost/accounts/v1/accounts_pb.js'

/**
 * Maximum age of a cached profile. It can be long because contacts announce their profile changes,
 * and a new message triggers a refresh of its author's profile.
 */
const AGE_MAX_MS = 60 * 60 * 1000
/** Maximum number of profiles per request. */
const BATCH_MAX = 100
/** Minimum delay after a request that failed or did not return any profiles. */
const RETRY_DELAY_MS = 5_000

export interface ProfileFetcherOptions {
  accounts: AccountsClient
  isOnline: () => boolean
  /** Runs a write transaction and notifies all tabs that these chats changed. */
  write: (chats: string[], fn: (tx: WriteTransaction) => Promise<void>) => Promise<unknown>
}

export class ProfileFetcher {
  readonly #pendingIds = new Set<string>()
  #timer?: ReturnType<typeof setTimeout>
  #isBusy = false

  constructor(private readonly options: ProfileFetcherOptions) {}

  /** Schedules a fetch if the profile is missing or outdated. */
  fetchIfStale(id: string, cached: CachedProfile | undefined): void {
    if (!id || id === SYSTEM_CHAT || (cached && Date.now() - cached.fetchedAtMs < AGE_MAX_MS))
      return
    this.#pendingIds.add(id)
    this.schedule()
  }

  /**
   * Schedules a fetch. Using a timer batches all profiles read during one render into one request.
   */
  schedule(delayMs = 0): void {
    if (this.#isBusy || this.#pendingIds.size === 0 || !this.options.isOnline()) return
    this.#isBusy = true
    this.#timer = setTimeout(() => void this.#run(), delayMs)
  }

  reset(): void {
    clearTimeout(this.#timer)
    this.#pendingIds.clear()
    this.#isBusy = false
  }

  async #run(): Promise<void> {
    const ids = [...this.#pendingIds].slice(0, BATCH_MAX)
    let delayMs = RETRY_DELAY_MS
    try {
      const fetchedIds = await this.#fetchProfiles(ids)
      for (const id of fetchedIds) this.#pendingIds.delete(id)
      if (fetchedIds.length > 0) delayMs = 0
    } catch (error) {
      // Give up for now; the next read schedules these ids again. Until then, the UI shows phone
      // numbers.
      for (const id of ids) this.#pendingIds.delete(id)
      if (error instanceof ServerError) delayMs = Math.max(delayMs, error.retryAfterMs)
      else console.error('Roost: failed to store profiles', error)
    }
    // Move the ids that are still missing to the back of the queue.
    for (const id of ids) if (this.#pendingIds.delete(id)) this.#pendingIds.add(id)
    this.#isBusy = false
    this.schedule(delayMs)
  }

  /** Returns the ids of the profiles that the server returned. */
  async #fetchProfiles(users: string[]): Promise<string[]> {
    const { profiles } = await this.options.accounts.getProfiles({ users })
    const fetchedProfiles = await Promise.all(
      Object.entries(profiles).map(([id, profile]) => this.#toCachedProfile(id, profile)),
    )
    const ids = fetchedProfiles.map(({ id }) => id)
    await this.options.write(ids, async (tx) => {
      let anyNameChanged = false
      for (const profile of fetchedProfiles) {
        const cached = await tx.get('profiles', profile.id)
        // Keep a group's name after this user has left it.
        const name = profile.name || (isGroup(profile.id) && cached?.name) || ''
        tx.put('profiles', { ...cached, ...profile, name })
        anyNameChanged ||= name !== (cached?.name ?? '')
      }
      if (anyNameChanged) await markAmbiguousNames(tx)
    })
    return ids
  }

  async #toCachedProfile(id: string, { name, avatar }: Profile): Promise<CachedProfile> {
    const group =
      !name && isGroup(id)
        ? await this.options.accounts.getGroup({ group: id }).catch(() => undefined)
        : undefined
    return { id, name: group?.name ?? name, avatar: safeThumbnail(avatar), fetchedAtMs: Date.now() }
  }
}
