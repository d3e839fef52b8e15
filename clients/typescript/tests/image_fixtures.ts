/** Image fixtures in which only the header is valid. */

export function png(width: number, height: number, sizeBytes = 33): Uint8Array<ArrayBuffer> {
  const file = Buffer.from(new Uint8Array(sizeBytes).map((_, index) => index * 7))
  file.write('89504e470d0a1a0a0000000d49484452', 'hex')
  file.writeUInt32BE(width, 16)
  file.writeUInt32BE(height, 20)
  return new Uint8Array(file)
}
