import assert from 'node:assert/strict'
import { test } from 'node:test'
import { create, toBinary } from '@bufbuild/protobuf'
import { toContent } from '../src/core/body.js'
import { parseContent } from '../src/core/content.js'
import { PIXELS_MAX, readImageHeader } from '../src/core/image_headers.js'
import { FileSchema, Kind } from '../src/gen/roost/v1/messaging_pb.js'
import { png } from './image_fixtures.js'

const hex = (...parts: string[]): Uint8Array =>
  Buffer.from(parts.join('').replaceAll(' ', ''), 'hex')
const gif = (frameSide: string) =>
  hex('474946383961 0100 0100 000000', `2c 0000 0000 ${frameSide} ${frameSide} 00 02 0144 00`, '3b')
const frame = (side: string): string => `ffc0 000b 08 ${side} ${side} 01 011100`

test('an image is accepted only if its real dimensions are known and within the limit', () => {
  const files = {
    png: png(4_000, 3_000),
    gif: gif('0100'),
    jpeg: hex('ffd8 ffe0 0002', frame('0010')),
    'large png': png(16_000, 16_000),
    'gif with a larger frame': gif('803e'),
    'jpeg with a frame inside a marker that has no length': hex(
      'ffd8 ffd0 000f',
      frame('3e80'),
      frame('0010'),
    ),
    svg: Buffer.from('<svg xmlns="http://www.w3.org/2000/svg"/>'),
    empty: new Uint8Array(),
  }
  const accepted = Object.entries(files).filter(([, bytes]) =>
    readImageHeader(bytes, PIXELS_MAX.image),
  )
  assert.deepEqual(
    accepted.map(([name]) => name),
    ['png', 'gif', 'jpeg'],
  )
})

test('a sender cannot disguise a file extension or attach a huge thumbnail', () => {
  const receiveFile = (name: string, thumbnail: Uint8Array) => {
    const body = toBinary(FileSchema, create(FileSchema, { id: 'a', name, thumbnail }))
    const meaning = parseContent(Kind.FILE, body)
    const content = meaning.type === 'post' ? toContent(meaning.body) : undefined
    return content?.type === 'file' && [content.file.name, content.file.thumbnail !== undefined]
  }
  assert.deepEqual(receiveFile('bill\u202efdp.exe', png(16_000, 16_000)), ['bill_fdp.exe', false])
  assert.deepEqual(receiveFile(`bill.pdf${' '.repeat(80)}.exe. `, png(256, 256)), [
    'bill.pdf .exe',
    true,
  ])
  assert.deepEqual(receiveFile(`bill.pdf${' \u200b\uffa0'.repeat(60)}.exe`, png(1, 1)), [
    'bill.pdf .exe',
    true,
  ])
  assert.deepEqual(receiveFile('❤️‍🔥.txt', png(1, 1)), ['❤️‍🔥.txt', true])
})
