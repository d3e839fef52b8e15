/**
 * Encoding and decoding of message bodies.
 *
 * This is the extension point for end-to-end encryption: every stored message reaches the session
 * through `toOutgoing`, and every body from another device is read by `decodeContent`. The session
 * treats bodies as opaque.
 */

import {
  create,
  type DescMessage,
  fromBinary,
  type MessageShape,
  toBinary,
} from '@bufbuild/protobuf'
import { getTextEncoding } from '@bufbuild/protobuf/wire'
import {
  type Envelope,
  type File,
  FileSchema,
  Kind,
  ReferenceSchema,
  StanzaSchema,
} from '../gen/roost/v1/messaging_pb.js'
import { IMAGE_TYPES, safeThumbnail } from './image_headers.js'
import { type OutgoingMessage, toWire } from './session.js'
import type { Content, FileInfo, OutboxRow } from './store.js'

/** Maximum width or height of a JPEG or GIF, in pixels. Larger values are treated as unknown. */
const SIDE_MAX = 65_535
/**
 * Maximum length of a received file name, in UTF-16 code units. Longer names are truncated in the
 * middle.
 */
const NAME_LENGTH_MAX = 255
/** Maximum number of amplitudes in the waveform of a voice message. */
export const WAVEFORM_LENGTH_MAX = 64

/** Converts an outbox row to the message that the session sends. */
export function toOutgoing({ original: _, relatesTo, ...message }: OutboxRow): OutgoingMessage {
  if (!relatesTo) return message
  return {
    ...message,
    relatesTo: create(ReferenceSchema, { ...relatesTo, messageRef: toWire(relatesTo.messageRef) }),
  }
}

/**
 * Decodes a received message for display. Senders can send arbitrary bytes, so a malformed body
 * yields `undefined`.
 */
export function decodeContent({ kind, body, from, isRedacted }: Envelope): Content | undefined {
  if (isRedacted) return { type: 'redacted' }
  switch (kind) {
    case Kind.TEXT:
      return { type: 'text', text: getTextEncoding().decodeUtf8(body) }
    case Kind.FILE: {
      const file = tryDecode(FileSchema, body)
      return file && fromFileMessage(file, from)
    }
    case Kind.STANZA: {
      const { text, file } = tryDecode(StanzaSchema, body) ?? {}
      if (file) return fromFileMessage(file, from)
      return text ? { type: 'text', text } : undefined
    }
    // Data messages are meant for bots and are not displayed.
    case Kind.DATA:
      return undefined
    default:
      return { type: 'unknown' }
  }
}

/** Encodes content for the outbox. */
export function encodeBody(content: Content): { kind: Kind; body: Uint8Array } {
  if (content.type !== 'file')
    return { kind: Kind.TEXT, body: getTextEncoding().encodeUtf8(getText(content)) }
  return { kind: Kind.FILE, body: toBinary(FileSchema, toFileMessage(content)) }
}

/** Converts a file and its caption to their wire format. */
export function toFileMessage(content: Extract<Content, { type: 'file' }>): File {
  const { id, name, mimeType, sizeBytes, digest, thumbnail, width, height } = content.file
  const file = {
    id,
    name,
    type: mimeType,
    size: BigInt(sizeBytes),
    digest,
    thumbnail,
    ...validDimensions(width, height),
    caption: content.text,
    durationMs: (content.file.durationMs ?? 0) >>> 0,
    waveform: content.file.waveform,
  }
  return create(FileSchema, file)
}

/** Converts an untrusted `File` to content. */
export function fromFileMessage(file: File, owner: string): Content {
  return { type: 'file', file: toFileInfo(file, owner), text: file.caption }
}

/**
 * Returns the text of a message, or the caption or name of its file. Returns an empty string for an
 * image or voice message without a caption, and for content that is neither text nor a file.
 */
export function getText(content: Content): string {
  if (content.type === 'text') return content.text
  if (content.type !== 'file') return ''
  const isUnnamed = isImage(content.file) || mediaKind(content.file) === 'voice'
  return content.text || (isUnnamed ? '' : content.file.name)
}

/** Whether a file is displayed as an image: JPEG, PNG, GIF or WebP. */
export const isImage = ({ mimeType }: { mimeType: string }): boolean =>
  IMAGE_TYPES.includes(mimeType)

/** Returns how a file is played, or `undefined` if it is neither audio nor video. */
export function mediaKind({
  mimeType,
  waveform,
}: Pick<FileInfo, 'mimeType' | 'waveform'>): 'voice' | 'audio' | 'video' | undefined {
  // A browser would open `video/mp4,text/html` or `audio/x+xml` as a document.
  const type = /^(audio|video)\/[\w.-]+(; ?codecs=[\w.]+)?$/.exec(mimeType)?.[1]
  if (type === 'audio') return waveform ? 'voice' : 'audio'
  return type ? 'video' : undefined
}

/**
 * Decodes a protobuf message, or returns `undefined` if it is malformed. Throwing would abort the
 * transaction, so the device would never get past the malformed queue entry.
 */
export function tryDecode<Schema extends DescMessage>(
  schema: Schema,
  bytes: Uint8Array,
): MessageShape<Schema> | undefined {
  try {
    return fromBinary(schema, bytes)
  } catch {
    return undefined
  }
}

/**
 * Copies a decoded field, or returns `undefined` if it is empty. The field is a view into the
 * received frame, so storing it without a copy would store the whole frame.
 */
const copyBytes = (bytes: Uint8Array): Uint8Array | undefined =>
  bytes.length > 0 ? new Uint8Array(bytes) : undefined

function toFileInfo(
  { id, name, type, size, digest, thumbnail, width, height, durationMs, waveform }: File,
  owner: string,
): FileInfo {
  const sizeBytes = Math.min(Number(size), Number.MAX_SAFE_INTEGER)
  const file = {
    owner,
    id,
    name: safeFileName(name),
    mimeType: type,
    sizeBytes,
    digest: copyBytes(digest),
    thumbnail: safeThumbnail(thumbnail),
    ...(durationMs > 0 && { durationMs }),
    ...(waveform.length > 0 && { waveform: copyBytes(waveform.subarray(0, WAVEFORM_LENGTH_MAX)) }),
    ...validDimensions(width, height),
  }
  // In a URL, these ids would resolve to a different path.
  return ['', '.', '..'].includes(id) ? { ...file, isExpired: true } : file
}

const INVISIBLE = /[\s\u2800\p{Default_Ignorable_Code_Point}]+/gu
/**
 * Replaces a run of invisible characters with a space. A single variation selector or joiner is
 * kept, because emoji and some scripts need them.
 */
const collapseInvisible = (run: string): string =>
  /^\ufe0f?[\u200c\u200d]?$/.test(run) ? run : ' '

/** Strips the characters and padding that could disguise a file's extension. */
function safeFileName(name: string): string {
  const truncatedName =
    name.length > NAME_LENGTH_MAX
      ? `${name.slice(0, NAME_LENGTH_MAX - 41)}…${name.slice(-40)}`
      : name
  return truncatedName
    .replace(/[\p{Cc}\p{Bidi_Control}/\\]/gu, '_')
    .replace(INVISIBLE, collapseInvisible)
    .replace(/(?<![ .])[ .]+$/, '')
}

function validDimensions(width = 0, height = 0): Pick<FileInfo, 'width' | 'height'> {
  return [width, height].every((side) => Number.isInteger(side) && side > 0 && side <= SIDE_MAX)
    ? { width, height }
    : {}
}
