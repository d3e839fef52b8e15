/** Runs background work in the leader tab, one step at a time. */

import { ServerError } from './core/errors.js'
import { LeadershipLostError } from './tab_leader.js'

/** Initial and maximum backoff after a failure. */
const BACKOFF_MS = { first: 250, max: 10_000 }

export class StepRunner {
  #isRunning = false
  #mayHaveWork = false
  #failures = 0
  /** Set during the backoff after a failure. */
  #timer?: ReturnType<typeof setTimeout>
  #dueTimer?: ReturnType<typeof setTimeout>

  /**
   * @param name Names the work in warnings.
   * @param step Returns false if there was nothing to do, or the delay in milliseconds after which
   *   there will be. It is repeated if it throws.
   */
  constructor(
    private readonly name: string,
    private readonly step: () => Promise<boolean | number>,
    private readonly stopSignal: AbortSignal,
  ) {
    stopSignal.addEventListener('abort', () => [this.#timer, this.#dueTimer].forEach(clearTimeout))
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
        const result = await this.step()
        if (result === true) this.#mayHaveWork = true
        clearTimeout(this.#dueTimer)
        if (typeof result === 'number' && !this.stopSignal.aborted)
          this.#dueTimer = setTimeout(() => this.schedule(), result)
        this.#failures = 0
      }
    } catch (error) {
      if (this.stopSignal.aborted || error instanceof LeadershipLostError) return
      // Being offline is not worth a warning.
      if (!(error instanceof ServerError && error.isRetryable))
        console.warn(`Roost: ${this.name} failed and will be retried:`, error)
      this.#mayHaveWork = true
      const backoffMs = Math.min(BACKOFF_MS.first * 2 ** this.#failures++, BACKOFF_MS.max)
      this.#timer = setTimeout(() => void this.#run(), backoffMs)
    } finally {
      this.#isRunning = false
    }
  }
}
