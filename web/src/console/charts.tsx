/** Live charts of the samples that this tab has collected. */

import { type ReactNode, useEffect, useRef, useState } from 'react'
import uPlot from 'uplot'
import { clock, compact } from './format'
import type { Sample } from './polling'

const HEIGHT_PX = 150
/** Time span of a chart that has few samples yet. */
const SPAN_MIN_MS = 60_000

interface Line {
  key: Exclude<keyof Sample, 'latencies' | 'syncMs'>
  label: string
  color: string
}

const line = (key: Line['key'], label: string, color: string): Line => ({ key, label, color })
const CHARTS = {
  'Messages per second': [
    line('acceptedPerSecond', 'accepted', 'accent'),
    line('rejectedPerSecond', 'rejected', 'danger'),
  ],
  'Time to accept, in ms': [line('p50Ms', 'p50', 'accent'), line('p99Ms', 'p99', 'warn-line')],
  'Queued messages': [line('queued', 'all shards', 'accent')],
}

export function Charts({ samples }: { samples: Sample[] }): ReactNode {
  return (
    <div className="charts">
      {Object.entries(CHARTS).map(([title, lines]) => (
        <Chart key={title} title={title} lines={lines} samples={samples} />
      ))}
    </div>
  )
}

function Chart(props: { title: string; lines: Line[]; samples: Sample[] }): ReactNode {
  const { title, lines, samples } = props
  const container = useRef<HTMLDivElement>(null)
  const plot = useRef<uPlot>(null)
  const [pointedIndex, setPointedIndex] = useState<number | null>()
  useEffect(() => {
    const element = container.current
    if (!element) return undefined
    const chart = new uPlot(options(element, lines, setPointedIndex), [[]], element)
    plot.current = chart
    const observer = new ResizeObserver(() =>
      chart.setSize({ width: element.clientWidth, height: HEIGHT_PX }),
    )
    observer.observe(element)
    const scheme = matchMedia('(prefers-color-scheme: dark)')
    scheme.onchange = () => chart.redraw()
    return () => {
      scheme.onchange = null
      observer.disconnect()
      chart.destroy()
    }
  }, [lines])
  useEffect(() => {
    const values = lines.map(({ key }) => samples.map((sample) => sample[key] ?? null))
    plot.current?.setData([samples.map((sample) => sample.atMs), ...values])
  }, [lines, samples])
  const legend = lines.filter(({ key }, index) => !index || samples.some((it) => key in it))
  const shown = samples.at(pointedIndex ?? -1)
  return (
    <section className="box">
      <header>
        <h2>{title}</h2>
        <ul className="legend">
          {legend.map(({ key, label, color }) => (
            <li key={key}>
              <span className="swatch line" style={{ background: `var(--${color})` }} />
              {label} <b>{shown?.[key] === undefined ? '–' : compact(shown[key])}</b>
            </li>
          ))}
        </ul>
      </header>
      <div ref={container} role="img" aria-label={`Chart: ${title}`} />
    </section>
  )
}

function options(
  element: HTMLElement,
  lines: Line[],
  onPoint: (index?: number | null) => void,
): uPlot.Options {
  // A canvas knows neither variables nor light-dark(), so let the browser resolve each color.
  const resolve =
    (name: string, percent = 100) =>
    (): string => {
      element.style.color = `color-mix(in srgb, var(--${name}) ${percent}%, transparent)`
      return getComputedStyle(element).color
    }
  const axis = { stroke: resolve('text-muted'), font: '11px system-ui', ticks: { show: false } }
  const series = lines.map(({ color }, index) => ({
    stroke: resolve(color),
    fill: index === 0 ? resolve(color, 10) : undefined,
    width: 1.75,
    points: { show: false },
  }))
  return {
    width: element.clientWidth,
    height: HEIGHT_PX,
    ms: 1,
    padding: [12, 24, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, points: { show: false } },
    hooks: { setCursor: [(chart) => onPoint(chart.cursor.idx)] },
    series: [{}, ...series],
    scales: {
      x: { range: (_, min, max) => [Math.min(min, max - SPAN_MIN_MS), max] },
      y: { range: (_, _min, max) => [0, Math.max(1, 1.15 * max)] },
    },
    axes: [
      { ...axis, size: 24, space: 90, grid: { show: false }, values: (_, at) => at.map(clock) },
      {
        ...axis,
        size: 40,
        grid: { stroke: resolve('border'), width: 1 },
        values: (_, at) => at.map(compact),
      },
    ],
  }
}
