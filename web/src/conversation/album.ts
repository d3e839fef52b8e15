/** Arranges consecutive photos of one author as an album. */

import { isImage, type Message } from 'roost-sdk-js'

/** The place of a photo in its album. */
export interface Tile {
  /** Position in its row, from 0. */
  column: number
  /** Number of photos in its row, from 1 to 3. */
  rowLength: number
  isTop: boolean
  isBottom: boolean
  /** Whether the album's caption is below this photo. */
  isAboveCaption: boolean
}

/** Returns the tile of each message that is part of an album, by local id. */
export function layOutAlbums(messages: Message[]): Map<number, Tile> {
  const albums: Message[][] = [[]]
  for (const message of messages) {
    if (fitsAlbum(message)) albums.at(-1)?.push(message)
    // A caption is shown below its album, so it ends it.
    if (!fitsAlbum(message) || message.text) albums.push([])
  }
  const tiles = new Map<number, Tile>()
  for (const photos of albums.filter(({ length }) => length > 1)) {
    const hasCaption = Boolean(photos.at(-1)?.text)
    const rows = rowLengths(photos.length)
    for (const [row, rowLength] of rows.entries()) {
      const isBottom = row === rows.length - 1
      const place = {
        rowLength,
        isTop: row === 0,
        isBottom,
        isAboveCaption: isBottom && hasCaption,
      }
      for (const [column, { localId }] of photos.splice(0, rowLength).entries())
        tiles.set(localId, { column, ...place })
    }
  }
  return tiles
}

/** A photo with a quote or an error needs a bubble of its own. */
const fitsAlbum = ({ content, reply, status, notDeliveredTo }: Message): boolean =>
  content.type === 'file' &&
  isImage(content.file) &&
  !content.file.isExpired &&
  !reply &&
  !['rejected', 'expired', 'unknown'].includes(status?.type ?? '') &&
  notDeliveredTo.length === 0

/** Fills every row, with the larger photos on top. */
function rowLengths(count: number): number[] {
  if (count === 3) return [1, 2]
  const pairs = (3 - (count % 3)) % 3
  return [...Array(pairs).fill(2), ...Array((count - 2 * pairs) / 3).fill(3)]
}

/** Returns the attributes that place a message's row on the album's grid; see app.css. */
export function tileAttributes(tile: Tile): { className: string; style: object } {
  const { column, rowLength, isTop, isBottom, isAboveCaption } = tile
  const classNames = [
    'tile',
    isTop && 'top',
    isBottom && 'bottom',
    column === 0 && 'start',
    column === rowLength - 1 && 'end',
    isAboveCaption && 'above-caption',
  ]
  return {
    className: classNames.filter(Boolean).join(' '),
    style: { '--row-length': rowLength, '--column': 2 + (6 * column) / rowLength },
  }
}
