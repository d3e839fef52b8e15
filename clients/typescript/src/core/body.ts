/**
 * Encoding and decoding of message bodies.
 *
 * Every stored message reaches the session through `toOutgoing`, and every body from another device
 * is read by `meaningOf`. Both work on plaintext. The session treats bodies as opaque.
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
  type Custom,
  CustomSchema,
  type File,
  FileSchema,
  Kind,
  ReferenceSchema,
} from '../gen/roost/v1/messaging_pb.js'
import { type Body, parseContent, validDimensions } from './content.js'
import { IMAGE_TYPES, safeThumbnail } from './image_headers.js'
import { type OutgoingMessage, toWire } from './session.js'
import type { OutboxRow } from './store.js'
import type { Content, FileMetadata } from './types.js'

/** Converts an outbox row to the message that the session sends. */
export function toOutgoing({ original: _, relatesTo, ...message }: OutboxRow): OutgoingMessage {
  if (!relatesTo) return message
  return {
    ...message,
    relatesTo: create(ReferenceSchema, { ...relatesTo, messageRef: toWire(relatesTo.messageRef) }),
  }
}

/** Returns the stored form of a body, or `undefined` if it is not displayed. */
export function toContent(body: Body): Content | undefined {
  switch (body.type) {
    case 'text':
      return body
    case 'file':
      return { type: 'file', file: toFileMetadata(body.file), text: body.file.caption }
    case 'custom': {
      const { type: customType, payload, text } = body.custom
      return { type: 'custom', customType, payload, text }
    }
    case 'data':
      return undefined
    case 'redacted':
    case 'undecryptable':
    case 'unsupported':
      return { type: body.type }
  }
}

/** Encodes content for the outbox. */
export function encodeBody(content: Content): { kind: Kind; body: Uint8Array } {
  if (content.type === 'file')
    return { kind: Kind.FILE, body: toBinary(FileSchema, toFileMessage(content)) }
  if (content.type === 'custom')
    return { kind: Kind.CUSTOM, body: toBinary(CustomSchema, toCustomMessage(content)) }
  return { kind: Kind.TEXT, body: getTextEncoding().encodeUtf8(getText(content)) }
}

/**
 * Returns outgoing content as its recipients will see it.
 *
 * @throws {@link InvalidError} if the server would reject it.
 */
export function validateContent(content: Content): Content {
  const { kind, body } = encodeBody(content)
  const meaning = parseContent(kind, body)
  if (content.type !== 'file' || meaning.type !== 'post' || meaning.body.type !== 'file')
    return content
  return { ...content, file: { ...content.file, name: meaning.body.file.name } }
}

/** Converts a custom message to its wire format. */
export function toCustomMessage(content: Extract<Content, { type: 'custom' }>): Custom {
  return create(CustomSchema, { ...content, type: content.customType })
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
    key: content.file.key,
  }
  return create(FileSchema, file)
}

/**
 * Returns the text or fallback text of a message, or the caption or name of its file. Returns an
 * empty string for an image or voice message without a caption, and for all other content.
 */
export function getText(content: Content): string {
  if (content.type === 'text' || content.type === 'custom') return content.text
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
}: Pick<FileMetadata, 'mimeType' | 'waveform'>): 'voice' | 'audio' | 'video' | undefined {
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

function toFileMetadata({
  id,
  name,
  type,
  size,
  digest,
  thumbnail,
  width,
  height,
  durationMs,
  waveform,
  key,
}: File): FileMetadata {
  const file = {
    id,
    name,
    mimeType: type,
    sizeBytes: Number(size),
    digest: copyBytes(digest),
    thumbnail: safeThumbnail(thumbnail),
    ...(durationMs > 0 && { durationMs }),
    ...(waveform.length > 0 && { waveform: copyBytes(waveform) }),
    ...(key.length > 0 && { key: copyBytes(key) }),
    ...validDimensions(width, height),
  }
  // In a URL, these ids would resolve to a different path.
  return ['', '.', '..'].includes(id) ? { ...file, isExpired: true } : file
}
