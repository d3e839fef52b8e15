/** The texts of the app in the language of the browser, and its dates. */

import { de } from './de'
import { en, type Words } from './en'

const LANGUAGES: Record<string, Words> = { en, de }

export const language = navigator.languages.map((tag) => tag.slice(0, 2)).find((tag) => tag in LANGUAGES) ?? 'en'

export const words: Words = LANGUAGES[language] ?? en

/** Tells the browser in which language the page is. */
export function nameLanguage(): void {
  document.documentElement.lang = language
  document.documentElement.dir = new URLSearchParams(location.search).get('dir') ?? words.direction
}

/** A formatter keeps the time zone in which it was made, so it is made again when the offset changes. */
function formatter(locale: string | undefined, options: Intl.DateTimeFormatOptions): { format: (ms: number) => string } {
  let made: { offset: number; formatter: Intl.DateTimeFormat } | undefined
  return {
    format(ms) {
      const offset = new Date().getTimezoneOffset()
      if (made?.offset !== offset) made = { offset, formatter: new Intl.DateTimeFormat(locale, options) }
      return made.formatter.format(ms)
    },
  }
}

const time = formatter(undefined, { timeStyle: 'short' })
const weekday = formatter(language, { weekday: 'short' })
const longWeekday = formatter(language, { weekday: 'long' })
const date = formatter(language, { day: 'numeric', month: 'short' })
const longDate = formatter(language, { day: 'numeric', month: 'long' })
const year = formatter(language, { day: 'numeric', month: 'long', year: 'numeric' })

/** A day is a date where the reader is. */
export const dayOf = (ms: number): number => new Date(ms).setHours(0, 0, 0, 0)

/** How many dates lie between a day and today. Clocks change, so days have no fixed length. */
const daysAgo = (ms: number): number => Math.round((dayOf(Date.now()) - dayOf(ms)) / 86_400_000)

export const timeOf = (ms: number): string => time.format(ms)

/** The time of a chat in the list. */
export function shortTime(ms: number): string {
  const days = daysAgo(ms)
  if (days <= 0) return timeOf(ms)
  if (days < 7) return weekday.format(ms)
  return date.format(ms)
}

/** The heading of a day in a chat. */
export function dayName(ms: number): string {
  const days = daysAgo(ms)
  if (days <= 0) return words.today
  if (days === 1) return words.yesterday
  if (days < 7) return longWeekday.format(ms)
  return new Date(ms).getFullYear() === new Date().getFullYear() ? longDate.format(ms) : year.format(ms)
}

const UNITS = ['kilobyte', 'megabyte', 'gigabyte'] as const

/** A number of bytes, as people read it. */
export const sizeOf = (bytes: number): string => amount(bytes, unitOf(bytes))

/** How much of a file has been moved. */
export function doneOf(done: number, bytes: number): string {
  const unit = unitOf(bytes)
  return words.doneOf(new Intl.NumberFormat(language).format(Math.round(done / 1000 ** (unit + 1))), amount(bytes, unit))
}

const unitOf = (bytes: number): 0 | 1 | 2 => (bytes < 1e6 ? 0 : bytes < 1e9 ? 1 : 2)

function amount(bytes: number, unit: 0 | 1 | 2): string {
  const value = bytes / 1000 ** (unit + 1)
  const maximumFractionDigits = value < 10 && unit > 0 ? 1 : 0
  return new Intl.NumberFormat(language, { style: 'unit', unit: UNITS[unit], maximumFractionDigits }).format(Math.max(1, value))
}

/** Formats a delay as "in 5 minutes", rounded up. */
export function relativeTime(ms: number): string {
  const [unit, unitMs] = ms <= 90_000 ? (['second', 1_000] as const) : ms <= 5_400_000 ? (['minute', 60_000] as const) : (['hour', 3_600_000] as const)
  return new Intl.RelativeTimeFormat(language).format(Math.ceil(ms / unitMs), unit)
}
