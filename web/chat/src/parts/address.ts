import { useEffect, useState } from 'react'

/** An address for a small picture. It stays the same when the store is read again, so that the picture does not flicker. */
export function useAddress(bytes: Uint8Array | undefined, type = 'image/jpeg'): string | undefined {
  const [address, setAddress] = useState<string>()
  const key = bytes?.length ? `${bytes.length} ${bytes.subarray(-32).join()}` : undefined
  useEffect(() => {
    if (!key) return
    const made = URL.createObjectURL(new Blob([bytes as BlobPart], { type }))
    setAddress(made)
    return () => URL.revokeObjectURL(made)
  }, [key])
  return key && address
}
