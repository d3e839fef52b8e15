import { useEffect, useState } from 'react'

/**
 * Returns an object URL for a thumbnail or avatar. The URL stays the same when the same bytes are
 * read from the store again, so the image does not flicker.
 *
 * The MIME type is fixed, and browsers sniff the real image format. With a sender-controlled type,
 * the URL could serve the sender's HTML from this origin.
 */
export function useThumbnailUrl(bytes: Uint8Array | undefined): string | undefined {
  const [url, setUrl] = useState<string>()
  const key = bytes?.length ? `${bytes.length} ${bytes.subarray(-32).join()}` : undefined
  // biome-ignore lint/correctness/useExhaustiveDependencies: `key` stands in for `bytes`
  useEffect(() => {
    if (!key) return
    const objectUrl = URL.createObjectURL(new Blob([bytes as BlobPart], { type: 'image/jpeg' }))
    setUrl(objectUrl)
    return () => URL.revokeObjectURL(objectUrl)
  }, [key])
  return key && url
}
