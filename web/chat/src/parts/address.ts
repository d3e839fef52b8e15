import { useEffect, useState } from 'react'

/**
 * Returns a URL for a thumbnail or avatar. It stays the same when the store is read again, so that the image does not flicker.
 *
 * The media type is fixed, and browsers detect the real image format. With a type of the sender's choice, the URL would be a page of the
 * sender in this origin.
 */
export function useAddress(bytes: Uint8Array | undefined): string | undefined {
  const [address, setAddress] = useState<string>()
  const key = bytes?.length ? `${bytes.length} ${bytes.subarray(-32).join()}` : undefined
  useEffect(() => {
    if (!key) return
    const made = URL.createObjectURL(new Blob([bytes as BlobPart], { type: 'image/jpeg' }))
    setAddress(made)
    return () => URL.revokeObjectURL(made)
  }, [key])
  return key && address
}
