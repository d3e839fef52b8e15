/** Renders a QR code. This module is loaded on demand. */

import { generate } from 'lean-qr'
import { toSvgPath } from 'lean-qr/extras/svg'
import { type ReactNode, useMemo } from 'react'

export default function QrCodeSvg({ text, label }: { text: string; label: string }): ReactNode {
  const code = useMemo(() => generate(text), [text])
  return (
    <svg
      className="qr-code"
      viewBox={`0 0 ${code.size} ${code.size}`}
      role="img"
      aria-label={label}
      shapeRendering="crispEdges"
    >
      <path d={toSvgPath(code)} fill="currentColor" />
    </svg>
  )
}
