/** Runs background work in the leader tab, one step at a time. */

import { LeadershipLostError } from './tab_leader.js'

/** Initial and maximum backoff after a failure. */
const BACKOFF_MS = { first: 250, max: 10_000 }

export class StepRunner {
  #isRunning = false
  #mayHaveWork = false
  #failures = 0
  /** Set during the backoff after a failure. */
  #timer?: ReturnType<typeof setTimeout>

  /**
   * @param name Names the work in warnings.
   * @param step Returns false if there was nothing to do. It is repeated if it throws.
   */
  constructor(
    private readonly name: string,
    private readonly step: () => Promise<boolean>,
    private readonly stopSignal: AbortSignal,
  ) {
    stopSignal.addEventListener('abort', () => clearTimeout(this.#timer))
  }

  /** Runs steps until there is nothing to do. `isUrgent` ends a backoff. */
  schedule(isUrgent = false): void {
    this.#mayHaveWork = true
    if (!this.#isRunning && (isUrgent || this.#timer === undefined)) void this.#run()
  }

  async #run(): Promise<void> {
    clearTimeout(this.#timer)
    this.#timer = undefined
    this.#isRunning = true
    try {
      while (this.#mayHaveWork && !this.stopSignal.aborted) {
        this.#mayHaveWork = false
        if (await this.step()) this.#mayHaveWork = true
        this.#failures = 0
      }
    } catch (error) {
      if (this.stopSignal.aborted || error instanceof LeadershipLostError) return
      console.warn(`Roost: ${this.name} failed and will be retried:`, error)
      this.#mayHaveWork = true
      const backoffMs = Math.min(BACKOFF_MS.first * 2 ** this.#failures++, BACKOFF_MS.max)
      this.#timer = setTimeout(() => void this.#run(), backoffMs)
    } finally {
      this.#isRunning = false
    }
  }
}
