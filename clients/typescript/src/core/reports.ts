/** The copy of a message that is sent with a report. */

import type { MessageInitShape } from '@bufbuild/protobuf'
import type { ReportedMessageSchema } from '../gen/roost/v1/messaging_pb.js'
import { isGroup } from './ids.js'
import type { Message } from './types.js'

// These limits add up to less than the server's 64 KiB, so that no message is too large to report.
const TEXT_CHARS_MAX = 8_000
const FILE_NAME_CHARS_MAX = 255
const THUMBNAIL_BYTES_MAX = 30_000

/** Copies a message, truncating long text and omitting an oversized thumbnail. */
export function toReportedMessage({
  chat,
  messageRef,
  content,
}: Message): MessageInitShape<typeof ReportedMessageSchema> {
  const { name = '', thumbnail } = content.type === 'file' ? content.file : {}
  return {
    group: isGroup(chat) ? chat : '',
    seq: BigInt(messageRef?.seq ?? 0),
    text: truncate('text' in content ? content.text : '', TEXT_CHARS_MAX),
    fileName: truncate(name, FILE_NAME_CHARS_MAX),
    thumbnail: thumbnail && thumbnail.length <= THUMBNAIL_BYTES_MAX ? thumbnail : undefined,
  }
}

const truncate = (text: string, length: number): string => [...text].slice(0, length).join('')
