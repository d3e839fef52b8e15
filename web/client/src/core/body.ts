/**
 * The bodies of messages.
 *
 * This is the place for end-to-end encryption. Every stored message reaches the session through `outgoing`, and every body of
 * another device is read by `contentOf`. The session does not look into bodies.
 */

import { create, type DescMessage, fromBinary, type MessageShape, toBinary } from '@bufbuild/protobuf'
import { getTextEncoding } from '@bufbuild/protobuf/wire'
import { type Envelope, type File, FileSchema, Kind, ReferenceSchema, StanzaSchema } from '../gen/roost/v1/messaging_pb.js'
import { IMAGE_TYPES, safeThumbnail } from './images.js'
import { type Outgoing, toWire } from './session.js'
import type { Content, FileInfo, Queued } from './store.js'

/** The longest side that a JPEG or GIF picture can have. A longer one counts as unknown. */
const SIDE_MAX = 65_535
/** Maximum length of a received file name, in UTF-16 code units. A longer one loses its middle. */
const NAME_LENGTH_MAX = 255

/** What the session sends for a stored message. */
export function outgoing({ before: _, about, ...queued }: Queued): Outgoing {
  if (!about) return queued
  return { ...queued, about: create(ReferenceSchema, { ...about, place: toWire(about.place) }) }
}

/** What people see of a message that has come. Any sender can send any bytes: what cannot be read has no content. */
export function contentOf({ kind, body, from, isWithdrawn }: Envelope): Content | undefined {
  if (isWithdrawn) return { is: 'withdrawn' }
  switch (kind) {
    case Kind.TEXT:
      return { is: 'text', text: getTextEncoding().decodeUtf8(body) }
    case Kind.FILE: {
      const file = decoded(FileSchema, body)
      return file && { is: 'file', file: infoOf(file, from), text: file.text }
    }
    case Kind.STANZA: {
      const { text, file } = decoded(StanzaSchema, body) ?? {}
      if (file) return { is: 'file', file: infoOf(file, from), text: file.text }
      return text ? { is: 'text', text } : undefined
    }
    // Data is for programs.
    case Kind.DATA:
      return undefined
    default:
      return { is: 'unknown' }
  }
}

/** What the outbox keeps of a message. */
export function bodyOf(content: Content): { kind: Kind; body: Uint8Array } {
  if (content.is !== 'file') return { kind: Kind.TEXT, body: getTextEncoding().encodeUtf8(textOf(content)) }
  const { id, name, type, bytes, digest, preview, width, height } = content.file
  const file = { id, name, type, size: BigInt(bytes), digest, preview, ...sidesOf(width, height), text: content.text }
  return { kind: Kind.FILE, body: toBinary(FileSchema, create(FileSchema, file)) }
}

/** The words of a message. A picture may have none. */
export function textOf(content: Content): string {
  if (content.is === 'text') return content.text
  if (content.is !== 'file') return ''
  return content.text || (isPicture(content.file) ? '' : content.file.name)
}

export const isPicture = ({ type }: { type: string }): boolean => IMAGE_TYPES.includes(type)

/** Returns nothing for malformed bytes. An exception would abort the transaction, and the device would never get past the entry. */
export function decoded<Schema extends DescMessage>(schema: Schema, bytes: Uint8Array): MessageShape<Schema> | undefined {
  try {
    return fromBinary(schema, bytes)
  } catch {
    return undefined
  }
}

/** Decoded bytes are a view of their whole frame, and a store would keep all of the frame. Empty bytes are none. */
const copied = (bytes: Uint8Array): Uint8Array | undefined => (bytes.length > 0 ? new Uint8Array(bytes) : undefined)

function infoOf({ id, name, type, size, digest, preview, width, height }: File, owner: string): FileInfo {
  const bytes = Math.min(Number(size), Number.MAX_SAFE_INTEGER)
  const file = { owner, id, name: safeFileName(name), type, bytes, digest: copied(digest), preview: safeThumbnail(preview), ...sidesOf(width, height) }
  // In a URL, these ids would name another path.
  return ['', '.', '..'].includes(id) ? { ...file, isGone: true } : file
}

const INVISIBLE = /[\s\u2800\p{Default_Ignorable_Code_Point}]+/gu
/** Emoji and some scripts need a variation selector and a joiner. */
const collapsed = (run: string): string => (/^\ufe0f?[\u200c\u200d]?$/.test(run) ? run : ' ')

/** Removes the characters and the padding with which a name could hide its extension. */
function safeFileName(name: string): string {
  const short = name.length > NAME_LENGTH_MAX ? `${name.slice(0, NAME_LENGTH_MAX - 41)}…${name.slice(-40)}` : name
  return short.replace(/[\p{Cc}\p{Bidi_Control}/\\]/gu, '_').replace(INVISIBLE, collapsed).replace(/(?<![ .])[ .]+$/, '')
}

function sidesOf(width = 0, height = 0): Pick<FileInfo, 'width' | 'height'> {
  return [width, height].every((side) => Number.isInteger(side) && side > 0 && side <= SIDE_MAX) ? { width, height } : {}
}
