/** A server whose frames are written by the test, and a `Roost` that is connected to it. */

import { EventEmitter, once } from 'node:events'
import type { TestContext } from 'node:test'
import 'fake-indexeddb/auto'
import { create, fromBinary, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import { type Options, Roost } from '../src/client.js'
import { keep, type Store } from '../src/core/store.js'
import { type ClientFrame, ClientFrameSchema, Kind, ServerFrameSchema, WelcomeSchema } from '../src/gen/roost/v1/messaging_pb.js'
import { openIndexedDb } from '../src/indexeddb.js'
import { soleOwner } from '../src/owner.js'

export const BOB = 'bob'
export const account = { user: 'ann', device: 1, key: new Uint8Array(32), deviceName: 'browser' }

export const place = (seq: bigint) => ({ incarnation: 1n, seq })

/** A text of Bob, which is its seq. */
export const entry = (seq: bigint) => ({
  seq,
  envelope: { id: `${seq}`, from: BOB, kind: Kind.TEXT, body: new TextEncoder().encode(`${seq}`), sentAtMs: 9_000_000n },
})

/** Things that come one after the other. */
class Queue<Item> {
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

/** The client's WebSocket. Like one on a dead network, it reports nothing after `close`. */
export class Socket {
  readonly heard = new Queue<ClientFrame['frame']>()
  onopen?: () => void
  onerror?: () => void
  onmessage?: (event: { data: Uint8Array }) => void

  constructor(readonly url: string) {}

  send(bytes: Uint8Array): void {
    const { frame } = fromBinary(ClientFrameSchema, bytes)
    if (frame.case !== 'ping') this.heard.push(frame)
  }

  close(): void {}

  say(frame: MessageInitShape<typeof ServerFrameSchema>['frame']): void {
    this.onmessage?.({ data: toBinary(ServerFrameSchema, create(ServerFrameSchema, { frame })) })
  }
}

export class Server {
  readonly sockets = new Queue<Socket>()

  /** Opens a device, until the end of the test. */
  async open(test: TestContext, store: Store, options: Partial<Options> = {}): Promise<Roost> {
    const connect = (url: string): WebSocket => {
      const socket = new Socket(url)
      this.sockets.push(socket)
      return socket as unknown as WebSocket
    }
    const roost = await Roost.open({ nodes: ['http://one', 'http://two'], owner: soleOwner, store, connect, ...options })
    test.after(() => roost.close())
    return roost
  }

  /** The next session, with its hello. */
  async welcome(serverTimeMs = 9_000_000n, fields: MessageInitShape<typeof WelcomeSchema> = {}) {
    const socket = await this.sockets.next()
    socket.onopen?.()
    const hello = await socket.heard.next()
    socket.say({ case: 'welcome', value: create(WelcomeSchema, { serverTimeMs, cursor: place(0n), inFlightMax: 100, bodyBytesMax: 10, ...fields } as object) })
    return Object.assign(socket, { hello: hello.case === 'hello' ? hello.value : undefined })
  }
}

/** A new store with Ann's account. It knows Bob, so no name is asked for. */
export async function signedUp(): Promise<Store> {
  const store = await openIndexedDb(crypto.randomUUID())
  await store.write(async (rows) => {
    keep(rows, 'account', account)
    rows.put('people', { id: BOB, name: 'Bob', atMs: Date.now(), sees: true })
  })
  return store
}

/** Waits for the change after which `isDone` is true. */
export async function until(roost: Roost, isDone: () => unknown): Promise<void> {
  const changes = new Queue<unknown>()
  const end = roost.subscribe((change) => changes.push(change))
  while (!(await isDone())) await changes.next()
  end()
}
