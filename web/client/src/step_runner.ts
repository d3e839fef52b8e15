/** Runs history transfers in the leader tab. Their code is loaded only if there is work. */

import { hasHistoryWork } from './core/history_state.js'
import type { HistoryContext } from './history/transfer_store.js'
import type { MediaClient } from './media_client.js'
import { LeadershipLostError } from './tab_leader.js'

/** Initial and maximum backoff after a failure. */
const BACKOFF_MS = { first: 250, max: 10_000 }

export class HistoryRunner {
  /** True while steps are running and during the backoff after a failure. */
  #isBusy = false
  #mayHaveWork = false
  #failures = 0
  #timer?: ReturnType<typeof setTimeout>

  constructor(
    private readonly context: HistoryContext,
    private readonly media: MediaClient,
    private readonly stopSignal: AbortSignal,
  ) {
    stopSignal.addEventListener('abort', () => clearTimeout(this.#timer))
  }

  /** Advances all transfers as far as possible. */
  schedule(): void {
    this.#mayHaveWork = true
    if (!this.#isBusy) void this.#run()
  }

  async #run(): Promise<void> {
    this.#isBusy = true
    try {
      while (this.#mayHaveWork && !this.stopSignal.aborted) {
        this.#mayHaveWork = false
        if (!(await this.context.store.read(hasHistoryWork))) continue
        const { step } = await import('./history/index.js')
        if (await step(this.context, this.media)) this.#mayHaveWork = true
        this.#failures = 0
      }
      this.#isBusy = false
    } catch (error) {
      if (this.stopSignal.aborted || error instanceof LeadershipLostError) return
      console.warn('Roost: history transfer failed and will be retried:', error)
      this.#mayHaveWork = true
      const backoffMs = Math.min(BACKOFF_MS.first * 2 ** this.#failures++, BACKOFF_MS.max)
      this.#timer = setTimeout(() => void this.#run(), backoffMs)
    }
  }
}
