import assert from 'node:assert/strict'
import { test } from 'node:test'
import { create, toBinary } from '@bufbuild/protobuf'
import 'fake-indexeddb/auto'
import { Code, ServerFrameSchema } from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { Link } from '../src/link.js'

const goodbye = create(ServerFrameSchema, {
  frame: { case: 'goodbye', value: { error: { code: Code.UNAVAILABLE, retryable: true } } },
})

/** What the first node does. As in Node.js, its socket never reports `close`. */
const ENDS: Record<string, (socket: WebSocket) => void> = {
  'refuses the connection': (socket) => socket.onerror?.(new Event('error')),
  'says goodbye and is silent then': (socket) => {
    socket.onopen?.(new Event('open'))
    socket.onmessage?.(new MessageEvent('message', { data: toBinary(ServerFrameSchema, goodbye) }))
  },
}

for (const [name, end] of Object.entries(ENDS)) {
  test(`the next node is tried when one ${name}`, async () => {
    const lost = new AbortController()
    const tried: string[] = []
    const connect = (url: string): WebSocket => {
      const socket = { send() {}, close() {} } as unknown as WebSocket
      setImmediate(tried.push(url) === 1 ? () => end(socket) : () => lost.abort())
      return socket
    }
    const account = { user: '+15550001', device: 1, key: new Uint8Array(32), deviceName: 'bot' }
    const store = await openIndexedDb(name)
    await new Link({ store, account, nodes: ['http://one', 'http://two'], tell() {}, lost: lost.signal, connect }).run()
    assert.deepEqual(tried, ['ws://one/session', 'ws://two/session'])
    store.close()
  })
}
