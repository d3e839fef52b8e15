import type { ReactNode } from 'react'

/** Draws amplitudes from 0 to 255. The first `progress` of them, from 0 to 1, are highlighted. */
export function Waveform({ levels, progress }: { levels: number[]; progress: number }): ReactNode {
  return (
    <span className="waveform" aria-hidden="true">
      {levels.map((level, index) => (
        <i
          // biome-ignore lint/suspicious/noArrayIndexKey: a bar is identified by its position
          key={index}
          className={index < progress * levels.length ? 'played' : ''}
          style={{ blockSize: `${level / 2.55}%` }}
        />
      ))}
    </span>
  )
}

/** Stretches or shrinks amplitudes to `length` values, keeping the peaks. */
export const resample = (levels: number[], length: number): number[] =>
  Array.from({ length }, (_, index) => {
    const step = levels.length / length
    return Math.max(0, ...levels.slice(Math.floor(index * step), Math.ceil((index + 1) * step)))
  })
