import { type ReactNode, Suspense } from 'react'
import { onDemand } from './on_demand'

const LazyQrCode = onDemand(async () => (await import('./qr_code')).default)

/** A lazily loaded QR code. A placeholder reserves its space. */
export function QrCode({ text, label }: { text: string; label: string }): ReactNode {
  const placeholder = <svg className="qr-code" aria-hidden="true" />
  return (
    <Suspense fallback={placeholder}>
      {text ? <LazyQrCode text={text} label={label} /> : placeholder}
    </Suspense>
  )
}
