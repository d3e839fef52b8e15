/** The names and pictures of people and groups, and contacts that are stale. They are asked for when they are read, many in one call. */

import { create } from '@bufbuild/protobuf'
import { type Calls, Refusal } from './accounts.js'
import { safeThumbnail } from './core/images.js'
import { keepContact } from './core/inbox.js'
import { isGroup, isService, type Person, ROOST_CHAT, type Writer } from './core/store.js'
import type { Profile } from './gen/roost/accounts/v1/accounts_pb.js'
import { ContactSchema } from './gen/roost/v1/messaging_pb.js'

/** Maximum age of a name and picture. Contacts announce their changes, and a new message renews its author. */
const AGE_MAX_MS = 60 * 60 * 1000
/** The most that the server takes in one call. */
const BATCH_MAX = 100
/** The shortest pause after a call that has brought nothing. */
const PAUSE_MS = 5_000

export interface PeopleOptions {
  calls: Calls
  isOnline: () => boolean
  /** Changes the store, and tells all pages that these chats have changed. */
  write: (chats: string[], work: (rows: Writer) => Promise<void>) => Promise<unknown>
}

export class People {
  readonly #wanted = new Set<string>()
  #timer?: ReturnType<typeof setTimeout>
  #isBusy = false
  #areContactsWanted = false

  constructor(private readonly options: PeopleOptions) {}

  /** Asks for a name and picture, if they are missing or old. */
  want(id: string, known: Person | undefined): void {
    if (!id || id === ROOST_CHAT || (known && !known.isStale && Date.now() - known.atMs < AGE_MAX_MS)) return
    if (known?.isStale) this.#areContactsWanted = true
    this.#wanted.add(id)
    this.wake()
  }

  /** The timer gathers what one screen reads into one call. */
  wake(afterMs = 0): void {
    if (this.#isBusy || this.#wanted.size === 0 || !this.options.isOnline()) return
    this.#isBusy = true
    this.#timer = setTimeout(() => void this.#run(), afterMs)
  }

  forget(): void {
    clearTimeout(this.#timer)
    this.#wanted.clear()
    this.#isBusy = false
  }

  async #run(): Promise<void> {
    const ids = [...this.#wanted].slice(0, BATCH_MAX)
    let pauseMs = PAUSE_MS
    try {
      if (this.#areContactsWanted) await this.#learnContacts(ids)
      const learned = await this.#learn(ids)
      for (const id of learned) this.#wanted.delete(id)
      if (learned.length > 0) pauseMs = 0
    } catch (error) {
      // Numbers are shown instead of names meanwhile. The next read asks again.
      for (const id of ids) this.#wanted.delete(id)
      if (error instanceof Refusal) pauseMs = Math.max(pauseMs, error.retryAfterMs)
      else console.error('Roost cannot store names', error)
    }
    // Missing ones wait behind the others.
    for (const id of ids) if (this.#wanted.delete(id)) this.#wanted.add(id)
    this.#isBusy = false
    this.wake(pauseMs)
  }

  /** A contact that a notice has renewed during the call is newer than the list, and stays. */
  async #learnContacts(chats: string[]): Promise<void> {
    const { contacts } = await this.options.calls.listContacts({})
    const listed = new Map(contacts.map((contact) => [contact.user, contact]))
    await this.options.write(chats, async (rows) => {
      for (const { id, isStale } of await rows.scan('people')) {
        if (isStale) await keepContact(rows, listed.get(id) ?? create(ContactSchema, { user: id }))
      }
    })
    this.#areContactsWanted = false
  }

  /** Returns the ids that the server has answered for. */
  async #learn(users: string[]): Promise<string[]> {
    const { profiles } = await this.options.calls.getProfiles({ users })
    const fresh = await Promise.all(Object.entries(profiles).map(([id, profile]) => this.#personOf(id, profile)))
    const ids = fresh.map(({ id }) => id)
    await this.options.write(ids, async (rows) => {
      let isRenamed = false
      for (const person of fresh) {
        const known = await rows.get('people', person.id)
        // A group keeps its name when this user has left it.
        const name = person.name || (isGroup(person.id) && known?.name) || ''
        rows.put('people', { ...known, ...person, name })
        isRenamed ||= name !== (known?.name ?? '')
      }
      if (isRenamed) await markSharedNames(rows)
    })
    return ids
  }

  async #personOf(id: string, { name, picture }: Profile): Promise<Person> {
    const group = !name && isGroup(id) ? await this.options.calls.getGroup({ group: id }).catch(() => undefined) : undefined
    return { id, name: group?.name ?? name, picture: safeThumbnail(picture), atMs: Date.now() }
  }
}

/** Sets `isNameShared` on everyone whose name is also that of another contact or service. */
export async function markSharedNames(rows: Writer): Promise<void> {
  const keyOf = ({ id, name }: Person): string => (name || (isService(id) ? id : '')).normalize('NFKD').toLowerCase().replace(/[^\p{L}\p{N}]/gu, '')
  const people = (await rows.scan('people')).filter((person) => !isGroup(person.id) && keyOf(person))
  // A stranger must not be able to cast doubt on a contact.
  const isTrusted = ({ id, isContact, sees }: Person): boolean => isService(id) || Boolean(isContact || sees)
  const counts = new Map<string, number>()
  for (const key of people.filter(isTrusted).map(keyOf)) counts.set(key, (counts.get(key) ?? 0) + 1)
  for (const person of people) {
    const isNameShared = (counts.get(keyOf(person)) ?? 0) > Number(isTrusted(person))
    if (isNameShared !== Boolean(person.isNameShared)) rows.put('people', { ...person, isNameShared })
  }
}
