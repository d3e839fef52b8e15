import assert from 'node:assert/strict'
import { test } from 'node:test'
import { ServerError, withRetries } from '../src/accounts.js'
import { Code } from '../src/gen/roost/v1/messaging_pb.js'

/**
 * Returns the number of attempts of a call that is rejected `rejections` times, and whether it
 * succeeds.
 */
async function attempts(
  code: Code,
  retryAfterMs: number,
  rejections: number,
): Promise<[number, boolean]> {
  let count = 0
  const call = async () => {
    if (++count <= rejections) throw new ServerError(code, 'rejected', retryAfterMs)
  }
  const [result] = await Promise.allSettled([withRetries(call)])
  return [count, result.status === 'fulfilled']
}

test('a call waits for the short delays of rate limits', async (t) => {
  t.mock.method(globalThis, 'setTimeout', (wake: () => void) => wake())
  assert.deepEqual(await attempts(Code.OVERLOADED, 250, 3), [4, true])
  assert.deepEqual(await attempts(Code.TOO_MANY_REQUESTS, 10_000, 3), [4, true])
  assert.deepEqual(
    await attempts(Code.TOO_MANY_REQUESTS, 10_000, 100),
    [7, false],
    'a minute in total',
  )
  assert.deepEqual(
    await attempts(Code.TOO_MANY_REQUESTS, 60_000, 1),
    [1, false],
    'the user should see a long delay',
  )
  assert.deepEqual(await attempts(Code.LOCKED, 1_000, 1), [1, false], 'not a rate limit')
})
