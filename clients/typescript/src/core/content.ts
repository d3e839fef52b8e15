/**
 * The meaning of a message: the valid combinations of kind, relation and body, parsed into one
 * typed value. This is the twin of `proto/api/src/content.rs`, which documents the rules and
 * limits.
 */

import { type DescMessage, fromBinary, type MessageShape, ScalarType } from '@bufbuild/protobuf'
import { BinaryWriter, getTextEncoding, WireType } from '@bufbuild/protobuf/wire'
import {
  type Custom,
  CustomSchema,
  type Envelope,
  type File,
  FileSchema,
  Kind,
  type Reference,
  Relation,
  StanzaSchema,
} from '../gen/roost/v1/messaging_pb.js'
import { InvalidError } from './errors.js'
import { fromWire } from './session.js'
import type { RelatesTo } from './store.js'

const ID_BYTES_MAX = 64
const TYPE_BYTES_MAX = 128
const LABEL_BYTES_MAX = 1_024
const DIGEST_BYTES = 32
const KEY_BYTES = 32
const THUMBNAIL_BYTES_MAX = 64 << 10
/** Maximum number of amplitudes in the waveform of a voice message. */
export const WAVEFORM_LENGTH_MAX = 64
const SIDE_PIXELS_MAX = 65_535
const EMOJI_LENGTH_MAX = 32
const NAME_BYTES_MAX = 240
const NAME_TAIL_BYTES = 40
/** The nesting depth at which the server's protobuf decoder gives up. */
const DEPTH_MAX = 100

/** The content of a new message. Chats do not show `data`. */
export type Body =
  | { type: 'text'; text: string }
  | { type: 'file'; file: File }
  | { type: 'custom'; custom: Custom }
  | { type: 'data' | 'redacted' | 'undecryptable' | 'unsupported' }

/** The meaning of a message. A revision is a reaction, edit or deletion. */
export type Meaning =
  | { type: 'post'; body: Body; replyTo?: RelatesTo }
  | { type: 'revision'; target: RelatesTo; text: string }
  | { type: 'superseded' }

/** Returns the meaning of a received message. An invalid one is `unsupported`. */
export function meaningOf({ kind, body, relatesTo, isRedacted, isHidden }: Envelope): Meaning {
  try {
    if (!isRedacted && kind !== Kind.ENCRYPTED) return parseContent(kind, body, relatesTo)
    const meaning = parseContent(Kind.TEXT, new Uint8Array(), relatesTo)
    if (meaning.type === 'post' && kind !== Kind.DATA && !isHidden)
      return isRedacted
        ? { ...meaning, body: { type: 'redacted' } }
        : { type: 'post', body: { type: 'undecryptable' } }
    if (relatesTo?.relation !== Relation.DELETION) return { type: 'superseded' }
    check(isRedacted, 'a deletion must not be encrypted')
    return meaning
  } catch {
    // Throwing would abort the transaction, so the device would never get past this entry.
    return { type: 'post', body: { type: 'unsupported' } }
  }
}

/** Parses the fields of a `Send`, and throws if they are invalid. */
export function parseContent(kind: Kind, bytes: Uint8Array, reference?: Reference): Meaning {
  const isDataEdit = kind === Kind.DATA && reference?.relation === Relation.EDIT
  const body = parseBody(isDataEdit ? Kind.TEXT : kind, bytes)
  if (!reference) return { type: 'post', body }
  const { relation, author, messageRef } = reference
  check(byteLength(author) <= ID_BYTES_MAX, "the author's id is too long")
  check(messageRef, 'a reference must have a message ref')
  const target = { relation, author, messageRef: fromWire(messageRef) }
  if (relation === Relation.REPLY) return { type: 'post', body, replyTo: target }
  const isEmptyStanza = kind === Kind.STANZA && body.type === 'data'
  check(body.type === 'text' || isEmptyStanza, 'a reaction, edit or deletion must be text')
  const text = body.type === 'text' ? body.text : ''
  if (relation === Relation.REACTION) check(isEmoji(text), 'a reaction must be an emoji')
  else if (relation === Relation.DELETION) check(!text, 'a deletion must not have a text')
  else check(relation === Relation.EDIT, 'unknown relation')
  return { type: 'revision', target, text }
}

/** Checks a file's metadata, makes its name safe, and drops implausible dimensions. */
export function validateFile(file: File): File {
  const { id, name, type, size, digest, key, thumbnail, waveform, width, height } = file
  check(byteLength(id) <= ID_BYTES_MAX, 'the file id is too long')
  check(byteLength(name) <= LABEL_BYTES_MAX, 'a file name must be at most 1,024 bytes')
  check(byteLength(type) <= TYPE_BYTES_MAX, 'a media type must be at most 128 bytes')
  check(size <= Number.MAX_SAFE_INTEGER, 'the file size is too large')
  check([0, DIGEST_BYTES].includes(digest.length), 'a digest must be a SHA-256')
  const isKeyValid = key.length === 0 || (key.length === KEY_BYTES && size && digest.length)
  check(isKeyValid, 'an encrypted file must have a 32-byte key, a size and a digest')
  check(thumbnail.length <= THUMBNAIL_BYTES_MAX, 'a thumbnail must be at most 64 KiB')
  check(waveform.length <= WAVEFORM_LENGTH_MAX, 'a waveform must have at most 64 amplitudes')
  const dimensions = { width: 0, height: 0, ...validDimensions(width, height) }
  return { ...file, ...dimensions, name: safeFileName(name) }
}

/** Checks a custom message. */
export function validateCustom(custom: Custom): Custom {
  const rule = 'a custom type must be 1 to 128 ASCII letters, digits or characters from `._-:/`'
  check(/^[\w.:/-]+$/.test(custom.type) && custom.type.length <= TYPE_BYTES_MAX, rule)
  check(custom.text, 'a custom message must have a fallback text')
  return custom
}

/** Returns both dimensions of an image, or neither if they are implausible. */
export function validDimensions(width = 0, height = 0): { width?: number; height?: number } {
  const isValid = (side: number): boolean =>
    Number.isInteger(side) && side > 0 && side <= SIDE_PIXELS_MAX
  return isValid(width) && isValid(height) ? { width, height } : {}
}

/**
 * Matches pictographs, keycaps, flags and their modifiers (Unicode TS #51). Reactions are displayed
 * without their author, so they must not be able to carry text.
 */
const EMOJI =
  // biome-ignore lint/suspicious/noMisleadingCharacterClass: matches single code points on purpose
  /^\p{Regional_Indicator}{2}$|^(?:[\d#*]\ufe0f?\u20e3|[\p{Extended_Pictographic}\p{Emoji_Modifier}\u200d\ufe0f\u{e0020}-\u{e007f}])*$/u

/** Whether a text is valid as a reaction. An empty text removes a reaction. */
export const isEmoji = (text: string): boolean =>
  text.length <= EMOJI_LENGTH_MAX && EMOJI.test(text)

function parseBody(kind: Kind, bytes: Uint8Array): Body {
  switch (kind) {
    case Kind.TEXT:
      return { type: 'text', text: getTextEncoding().decodeUtf8(bytes) }
    case Kind.DATA:
      return { type: 'data' }
    case Kind.FILE:
      return { type: 'file', file: validateFile(decodeStrictly(FileSchema, bytes)) }
    case Kind.CUSTOM:
      return { type: 'custom', custom: validateCustom(decodeStrictly(CustomSchema, bytes)) }
    case Kind.STANZA: {
      const { text, file, id, type } = decodeStrictly(StanzaSchema, bytes)
      const rule = "a stanza's id and type must be at most 1,024 bytes"
      check(Math.max(byteLength(id), byteLength(type)) <= LABEL_BYTES_MAX, rule)
      if (file) return { type: 'file', file: validateFile(file) }
      return text ? { type: 'text', text } : { type: 'data' }
    }
    default:
      throw new InvalidError('unknown kind')
  }
}

function check(condition: unknown, rule: string): asserts condition {
  if (!condition) throw new InvalidError(rule)
}

const byteLength = (text: string): number => getTextEncoding().encodeUtf8(text).length

const decodeStrictly = <Schema extends DescMessage>(
  schema: Schema,
  bytes: Uint8Array,
): MessageShape<Schema> => fromBinary(schema, knownFields(schema, bytes, 0))

/**
 * Re-encodes the known fields of a message that has only strings, bytes, unsigned integers and
 * messages. `fromBinary` alone ignores wrong wire types, so it would find text in a body that the
 * server considers malformed.
 */
function knownFields(schema: DescMessage, bytes: Uint8Array, depth: number): Uint8Array {
  const malformed = 'the body is not the protobuf message that its kind requires'
  const output = new BinaryWriter()
  const openGroups: bigint[] = []
  let offset = 0
  const take = (length: number): Uint8Array => {
    check(offset + length <= bytes.length, malformed)
    offset += length
    return bytes.subarray(offset - length, offset)
  }
  const varint = (): bigint => {
    for (let value = 0n, shift = 0n; ; shift += 7n) {
      const [byte = 0] = take(1)
      check(shift < 63n || byte < 2, malformed)
      value |= BigInt(byte & 0x7f) << shift
      if (byte < 0x80) return value
    }
  }
  while (offset < bytes.length || openGroups.length > 0) {
    const key = varint()
    const [number, wireType] = [key >> 3n, Number(key & 7n)]
    check(number > 0n && key < 2n ** 32n && wireType <= WireType.Bit32, malformed)
    const field = openGroups.length
      ? undefined
      : schema.fields.find((it) => it.number === Number(number))
    if (field) {
      const isInteger = field.scalar === ScalarType.UINT32 || field.scalar === ScalarType.UINT64
      check(wireType === (isInteger ? WireType.Varint : WireType.LengthDelimited), malformed)
      output.tag(field.number, wireType)
      if (isInteger) output.uint64(varint())
      else if (field.message)
        output.bytes(knownFields(field.message, take(Number(varint())), depth + 1))
      else output.bytes(take(Number(varint())))
    } else if (wireType === WireType.EndGroup) check(openGroups.pop() === number, malformed)
    else {
      check(depth + openGroups.length < DEPTH_MAX, malformed)
      if (wireType === WireType.StartGroup) openGroups.push(number)
      else if (wireType === WireType.Varint) varint()
      else if (wireType === WireType.LengthDelimited) take(Number(varint()))
      else take(wireType === WireType.Bit64 ? 8 : 4)
    }
  }
  return output.finish()
}

const RESERVED = /[\p{Cc}\p{Bidi_Control}/\\:*?"<>|]/gu
const INVISIBLE = /[\p{White_Space}\u2800\p{Default_Ignorable_Code_Point}]+/gu

/** Returns a name that cannot escape a directory or disguise its extension. */
function safeFileName(declared: string): string {
  const name = declared
    .replace(RESERVED, '_')
    // Emoji and some scripts need a single variation selector or joiner.
    .replace(INVISIBLE, (run) => (/^\ufe0f?[\u200c\u200d]?$/.test(run) ? run : ' '))
    .replace(/(?<![ .])[ .]+$/, '')
  if (byteLength(name) <= NAME_BYTES_MAX) return name || 'file'
  const fit = (characters: string[], freeBytes: number): string[] =>
    characters.filter((character) => {
      freeBytes -= byteLength(character)
      return freeBytes >= 0
    })
  const head = fit([...name], NAME_BYTES_MAX - NAME_TAIL_BYTES - byteLength('…'))
  return [...head, '…', ...fit([...name].reverse(), NAME_TAIL_BYTES).reverse()].join('')
}
