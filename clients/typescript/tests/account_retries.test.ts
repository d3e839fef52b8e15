import assert from 'node:assert/strict'
import { test } from 'node:test'
import { withRetries } from '../src/accounts.js'
import { ServerError } from '../src/core/errors.js'
import { Code } from '../src/gen/roost/v1/messaging_pb.js'

/**
 * Runs a call that is rejected `rejections` times. Returns the number of attempts and whether the
 * call succeeded.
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

test('a rate-limited call is retried if the suggested delay is short', async (t) => {
  t.mock.method(globalThis, 'setTimeout', (wake: () => void) => wake())
  assert.deepEqual(await attempts(Code.OVERLOADED, 250, 3), [4, true])
  assert.deepEqual(await attempts(Code.TOO_MANY_REQUESTS, 10_000, 3), [4, true])
  assert.deepEqual(
    await attempts(Code.TOO_MANY_REQUESTS, 10_000, 100),
    [7, false],
    'retries stop after a total delay of one minute',
  )
  assert.deepEqual(
    await attempts(Code.TOO_MANY_REQUESTS, 60_000, 1),
    [1, false],
    'a long delay is reported to the caller',
  )
  assert.deepEqual(
    await attempts(Code.LOCKED, 1_000, 1),
    [1, false],
    'other errors are not retried',
  )
})
