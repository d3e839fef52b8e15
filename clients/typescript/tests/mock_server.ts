/** A mock server whose frames the test controls, and a client connected to it. */

import { EventEmitter, once } from 'node:events'
import { test as nodeTest, type TestContext } from 'node:test'
import { create, fromBinary, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import { Roost, type RoostOptions } from '../src/client.js'
import { withDerivedFields } from '../src/core/derived.js'
import { type Store, setMetadata } from '../src/core/store.js'
import {
  type ClientFrame,
  ClientFrameSchema,
  Kind,
  ServerFrameSchema,
  WelcomeSchema,
} from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { singleProcessElection } from '../src/tab_leader.js'
import 'fake-indexeddb/auto'

// Unless a test mocks it, every request fails as it would offline.
globalThis.fetch = () => Promise.reject(new TypeError('offline'))

export const BOB = 'bob'
export const account = { user: 'ann', device: 1, key: new Uint8Array(32), deviceName: 'browser' }

/** The offset that makes message refs differ from every queue position. */
export const REF_BASE = 460_000_000_000_000n

export const cursor = (seq: bigint) => ({ incarnation: 1n, seq })
export const messageRef = (number: bigint) => cursor(REF_BASE + number)

/** Returns a queue entry from Bob whose text is the seq. */
export const entry = (seq: bigint) => ({
  seq,
  envelope: {
    id: `${seq}`,
    from: BOB,
    kind: Kind.TEXT,
    body: new TextEncoder().encode(`${seq}`),
    sentAtMs: 9_000_000n,
    messageRef: messageRef(seq),
  },
})

/** A FIFO queue with an awaitable `next`. */
class AsyncQueue<Item> {
  readonly items: Item[] = []
  readonly #events = new EventEmitter()

  push(item: Item): void {
    this.items.push(item)
    this.#events.emit('item')
  }

  async next(): Promise<Item> {
    while (this.items.length === 0) await once(this.#events, 'item')
    return this.items.shift() as Item
  }
}

/** A mock WebSocket. Like a socket on a dead network, it does not fire events after `close`. */
export class MockSocket {
  readonly received = new AsyncQueue<ClientFrame['frame']>()
  onopen?: () => void
  onerror?: () => void
  onmessage?: (event: { data: Uint8Array }) => void

  constructor(readonly url: string) {}

  send(bytes: Uint8Array): void {
    const { frame } = fromBinary(ClientFrameSchema, bytes)
    if (frame.case !== 'ping') this.received.push(frame)
  }

  close(): void {}

  emit(frame: MessageInitShape<typeof ServerFrameSchema>['frame']): void {
    this.onmessage?.({ data: toBinary(ServerFrameSchema, create(ServerFrameSchema, { frame })) })
  }
}

export class MockServer {
  readonly sockets = new AsyncQueue<MockSocket>()

  /** Opens a client that is closed when the test ends. */
  async open(test: TestContext, store: Store, options: Partial<RoostOptions> = {}): Promise<Roost> {
    const connect = (url: string): WebSocket => {
      const socket = new MockSocket(url)
      this.sockets.push(socket)
      return socket as unknown as WebSocket
    }
    const roost = await Roost.open({
      nodes: ['http://one', 'http://two'],
      leaderElection: singleProcessElection,
      store,
      connect,
      ...options,
    })
    test.after(() => roost.close())
    return roost
  }

  /** Accepts the next session and returns its socket and hello. */
  async welcome(serverTimeMs = 9_000_000n, fields: MessageInitShape<typeof WelcomeSchema> = {}) {
    const socket = await this.sockets.next()
    socket.onopen?.()
    const hello = await socket.received.next()
    socket.emit({
      case: 'welcome',
      value: create(WelcomeSchema, {
        serverTimeMs,
        cursor: cursor(0n),
        inFlightMax: 100,
        bodyBytesMax: 10,
        ...fields,
      } as object),
    })
    return Object.assign(socket, { hello: hello.case === 'hello' ? hello.value : undefined })
  }
}

/** Returns a new store with Ann's account. Bob's profile is cached, so it is not fetched. */
export async function signedUpStore(): Promise<Store> {
  const store = await openIndexedDb(crypto.randomUUID())
  await store.write(async (tx) => {
    setMetadata(tx, 'account', account)
    tx.put('profiles', { id: BOB, name: 'Bob', fetchedAtMs: Date.now(), isSubscribed: true })
  })
  return store
}

/** Adds the derived fields to a store that a test uses without a client. */
export const withoutClient = (store: Store): Store => withDerivedFields(store, () => {})

/** Waits until `isDone` returns true, checking again after each event. */
export async function until(roost: Roost, isDone: () => unknown): Promise<void> {
  const events = new AsyncQueue<unknown>()
  const unsubscribe = roost.subscribe((event) => events.push(event))
  while (!(await isDone())) await events.next()
  unsubscribe()
}

/** Mocks `fetch`, with `respond` providing the response body of each RPC. */
export function mockRpc(
  test: TestContext,
  respond: (
    url: string,
    request: Uint8Array,
    signal: AbortSignal,
  ) => Uint8Array | Promise<Uint8Array>,
): void {
  const grpcFrame = (flag: number, bytes: Uint8Array) => {
    const header = Buffer.from([flag, 0, 0, 0, 0])
    header.writeUInt32BE(bytes.length, 1)
    return Buffer.concat([header, bytes])
  }
  test.mock.method(
    globalThis,
    'fetch',
    async (url: string, { body, signal }: { body: Uint8Array; signal: AbortSignal }) => {
      const frames = [
        grpcFrame(0, await respond(url, body.subarray(5), signal)),
        grpcFrame(0x80, Buffer.from('grpc-status: 0\r\n')),
      ]
      return new Response(Buffer.concat(frames), {
        headers: { 'content-type': 'application/grpc-web+proto' },
      })
    },
  )
}

/** Defines a test in which errors logged by the SDK are counted instead of printed. */
export function test(
  name: string,
  fn: (test: TestContext, server: MockServer, errors: () => number) => Promise<void>,
): void {
  void nodeTest(name, { timeout: 30_000 }, (test) => {
    const { mock } = test.mock.method(console, 'error', () => {})
    return fn(test, new MockServer(), () => mock.callCount())
  })
}
