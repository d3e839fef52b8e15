/**
 * Users whose devices run the SDK's signaling on real stores. A small model stands in for the
 * server and for WebRTC, and the test decides when each message and each timer is handled.
 */

import assert from 'node:assert/strict'
import { existsSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { create, type MessageInitShape } from '@bufbuild/protobuf'
import { startCall, takeSignals } from '../src/calls/transactions.js'
import type { CallState, Input } from '../src/core/call_state.js'
import { updateCall } from '../src/core/calls.js'
import { withDerivedFields } from '../src/core/derived.js'
import { applyEntries } from '../src/core/inbox.js'
import { applySendResponse, prepareMessages } from '../src/core/outbox.js'
import { listSendable } from '../src/core/resend_after_restore.js'
import { type Credentials, getMetadata, type Store, setMetadata } from '../src/core/store.js'
import {
  EntriesSchema,
  type Envelope,
  EnvelopeSchema,
  SendResponseSchema,
  Status,
} from '../src/gen/roost/v1/messaging_pb.js'
import { openSqlite } from '../src/sqlite.js'

export const USERS = { ann: '+4915100000001', bob: '+4915100000002', carol: '+4915100000003' }

export class Network {
  nowMs = 1_000_000_000
  readonly devices: Device[] = []
  /** Everything that the server has accepted, in order. */
  readonly log: { to: string; envelope: Envelope; expiresMs: number }[] = []
  /** The callee's devices whose connection has been answered, by call id. */
  readonly connections = new Map<string, Set<Device>>()
  // Without a disk, the stores' syncs cost nothing.
  readonly #directory = mkdtempSync(`${existsSync('/dev/shm') ? '/dev/shm' : tmpdir()}/roost-`)

  /** Adds a device that has all users as contacts. */
  async add(user: string): Promise<Device> {
    const number = 1 + this.devices.filter(({ account }) => account.user === user).length
    const account = { user, device: number, key: new Uint8Array(), deviceName: '' }
    const store = withDerivedFields(openSqlite(`${this.#directory}/${user}-${number}`), () => {})
    await store.write(async (tx) => {
      setMetadata(tx, 'account', account)
      for (const id of Object.values(USERS)) tx.put('profiles', { id, name: '', isContact: true })
    })
    const device = new Device(this, account, store)
    this.devices.push(device)
    return device
  }

  /** Accepts a message, and returns its ref. */
  accept(to: string, fields: MessageInitShape<typeof EnvelopeSchema>, ttlMs = Infinity) {
    const messageRef = { incarnation: 1n, seq: BigInt(this.log.length + 1) }
    const nowMs = BigInt(this.nowMs)
    const init = { sentAtMs: nowMs, acceptedMs: nowMs, messageRef, ...fields }
    const envelope = create(EnvelopeSchema, init as object)
    this.log.push({ to, envelope, expiresMs: this.nowMs + ttlMs })
    return messageRef
  }

  /** Lets devices do all of their work, without any time passing. */
  async settle(devices = this.devices): Promise<void> {
    for (let length = -1; length < this.log.length;) {
      length = this.log.length
      for (const device of devices) {
        await device.receive()
        await device.runTab()
        await device.send()
      }
    }
  }

  close(): void {
    for (const { store } of this.devices) store.close()
    rmSync(this.#directory, { recursive: true })
  }
}

export class Device {
  /** The number of the server's messages that the device has passed. */
  cursor = 0
  /** The tab that is alive, and the call that it has sent an offer for. */
  tab?: { id: string; offered?: string }

  constructor(
    private readonly network: Network,
    readonly account: Credentials,
    readonly store: Store,
  ) {}

  call(): Promise<CallState | undefined> {
    return this.store.read((tx) => getMetadata(tx, 'call'))
  }

  apply(input: Input): Promise<CallState | undefined> {
    return this.store.write((tx) => updateCall(tx, this.account, input, this.network.nowMs))
  }

  async start(chat: string, id: string): Promise<void> {
    const call = { id, chat, isVideo: false }
    await this.store.write((tx) => startCall(tx, this.account, call, id, this.network.nowMs))
    this.tab = { id }
  }

  async accept(call: CallState): Promise<void> {
    this.tab = { id: `accepted ${call.id}` }
    await this.apply({ type: 'accept', call, tab: this.tab.id })
  }

  /** Sends up to `count` rows of the outbox. */
  send(count = Infinity): Promise<void> {
    const { network, account } = this
    return this.store.write(async (tx) => {
      const rows = (await listSendable(tx, account.user, {})).slice(0, count)
      const messages = rows.map((row) => ({
        ...row,
        relatesTo: undefined,
        sentAtMs: network.nowMs,
      }))
      for (const message of (await prepareMessages(tx, messages, network.nowMs)).ready) {
        const { id, to, kind, body, isUrgent: urgent, ttlMs } = message
        const fields = { id, kind, body, urgent, from: account.user, device: account.device }
        const messageRef = network.accept(to, fields, ttlMs)
        const response = create(SendResponseSchema, { status: Status.ACCEPTED, messageRef })
        await applySendResponse(tx, message, response, network.nowMs)
      }
    })
  }

  /** Passes up to `count` of the server's messages, and stores the user's own among them. */
  async receive(count = Infinity, historySeq = 0n): Promise<void> {
    const { log, nowMs } = this.network
    const { user } = this.account
    const page = log.slice(this.cursor, this.cursor + count)
    const entries = page.flatMap(({ to, envelope, expiresMs }, index) => {
      if (nowMs >= expiresMs || (to !== user && envelope.from !== user)) return []
      const copy = envelope.from === user ? { ...envelope, to } : envelope
      return [{ seq: BigInt(this.cursor + index + 1), envelope: copy }]
    })
    this.cursor += page.length
    for (const entry of entries) {
      const frame = create(EntriesSchema, { incarnation: 1n, entries: [entry], historySeq })
      const before = await this.call()
      await this.store.write((tx) => applyEntries(tx, this.account, frame, nowMs))
      const isPaired = before?.phase === 'paired' && nowMs < before.deadlineMs
      if (!isPaired || (await this.call())?.id === before.id) continue
      const { from, device, urgent } = entry.envelope
      const isCallback = urgent && nowMs > (before.connected?.lastMs ?? Infinity)
      const isPeer = from === before.chat && (device === before.peerDevice || isCallback)
      assert.ok(isPeer, 'a third device has ended the call')
    }
  }

  /** Does what `Calls` and its connection do next. */
  async runTab(): Promise<void> {
    const { network, tab } = this
    const call = await this.apply({ type: 'timer' })
    if (call && !call.tab && this.cursor === network.log.length)
      await this.apply({ type: 'ring', call })
    if (!call || !tab || call.tab !== tab.id) return
    const describe = (type: 'offer' | 'answer') =>
      this.apply({ type: 'send', call, signal: { type, sdp: '', round: 1 } })
    if (call.phase === 'accepted' && tab.offered !== call.id) {
      tab.offered = call.id
      await describe('offer')
    }
    const connected = network.connections.get(call.id) ?? new Set()
    for (const { type } of await this.store.write((tx) => takeSignals(tx, tab.id))) {
      if (type === 'offer') await describe('answer')
      else network.connections.set(call.id, connected.add(this))
    }
    if (connected.size > 0 && call.phase === 'paired') await this.apply({ type: 'connected', call })
  }
}
