/** Selects the UI language and formats dates and sizes. */

import { de } from './de'
import { en, type Strings } from './en'

const LANGUAGES: Record<string, Strings> = { en, de }

export const language =
  navigator.languages.map((tag) => tag.slice(0, 2)).find((tag) => tag in LANGUAGES) ?? 'en'

export const strings: Strings = LANGUAGES[language] ?? en

/** Sets the document's language and text direction. */
export function setDocumentLanguage(): void {
  document.documentElement.lang = language
  document.documentElement.dir =
    new URLSearchParams(location.search).get('dir') ?? strings.direction
}

/**
 * Returns a date formatter that follows the current time zone. `Intl.DateTimeFormat` keeps the time
 * zone it was created in, so it is recreated when the UTC offset changes.
 */
function createFormatter(
  locale: string | undefined,
  options: Intl.DateTimeFormatOptions,
): { format: (ms: number) => string } {
  let cached: { offset: number; formatter: Intl.DateTimeFormat } | undefined
  return {
    format(ms) {
      const offset = new Date().getTimezoneOffset()
      if (cached?.offset !== offset)
        cached = { offset, formatter: new Intl.DateTimeFormat(locale, options) }
      return cached.formatter.format(ms)
    },
  }
}

const timeFormat = createFormatter(undefined, { timeStyle: 'short' })
const weekdayFormat = createFormatter(language, { weekday: 'short' })
const longWeekdayFormat = createFormatter(language, { weekday: 'long' })
const dateFormat = createFormatter(language, { day: 'numeric', month: 'short' })
const longDateFormat = createFormatter(language, { day: 'numeric', month: 'long' })
const dateWithYearFormat = createFormatter(language, {
  day: 'numeric',
  month: 'long',
  year: 'numeric',
})

/** Returns local midnight of the day that contains `ms`. */
export const startOfDay = (ms: number): number => new Date(ms).setHours(0, 0, 0, 0)

/**
 * Returns the number of calendar days before today. Rounded, because daylight saving time changes a
 * day's length.
 */
const daysAgo = (ms: number): number =>
  Math.round((startOfDay(Date.now()) - startOfDay(ms)) / 86_400_000)

export const formatTime = (ms: number): string => timeFormat.format(ms)

/** Formats a timestamp for the chat list. */
export function formatListTime(ms: number): string {
  const days = daysAgo(ms)
  if (days <= 0) return formatTime(ms)
  if (days < 7) return weekdayFormat.format(ms)
  return dateFormat.format(ms)
}

/** Formats a day separator. */
export function formatDay(ms: number): string {
  const days = daysAgo(ms)
  if (days <= 0) return strings.today
  if (days === 1) return strings.yesterday
  if (days < 7) return longWeekdayFormat.format(ms)
  return new Date(ms).getFullYear() === new Date().getFullYear()
    ? longDateFormat.format(ms)
    : dateWithYearFormat.format(ms)
}

/** Formats the end of a mute. Returns an empty string if it has none. */
export const formatMuteEnd = (ms: number): string =>
  Number.isNaN(new Date(ms).getTime()) ? '' : `${dateWithYearFormat.format(ms)}, ${formatTime(ms)}`

const UNITS = ['kilobyte', 'megabyte', 'gigabyte'] as const

/** Formats a size, such as "1.2 MB". */
export const formatBytes = (bytes: number): string => formatAmount(bytes, unitIndex(bytes))

/** Formats transfer progress, such as "3 of 12 MB". */
export function formatProgress(doneBytes: number, totalBytes: number): string {
  const unit = unitIndex(totalBytes)
  return strings.progress(
    new Intl.NumberFormat(language).format(Math.round(doneBytes / 1000 ** (unit + 1))),
    formatAmount(totalBytes, unit),
  )
}

const unitIndex = (bytes: number): 0 | 1 | 2 => (bytes < 1e6 ? 0 : bytes < 1e9 ? 1 : 2)

function formatAmount(bytes: number, unit: 0 | 1 | 2): string {
  const value = bytes / 1000 ** (unit + 1)
  const maximumFractionDigits = value < 10 && unit > 0 ? 1 : 0
  return new Intl.NumberFormat(language, {
    style: 'unit',
    unit: UNITS[unit],
    maximumFractionDigits,
  }).format(Math.max(1, value))
}

/** Formats a delay as "in 5 minutes", rounded up. */
export function formatRelativeTime(ms: number): string {
  const [unit, unitMs] =
    ms <= 90_000
      ? (['second', 1_000] as const)
      : ms <= 5_400_000
        ? (['minute', 60_000] as const)
        : (['hour', 3_600_000] as const)
  return new Intl.RelativeTimeFormat(language).format(Math.ceil(ms / unitMs), unit)
}

/** Formats a playing time, such as "1:05". */
export function formatDuration(ms: number): string {
  const seconds = Math.round(ms / 1000)
  return `${Math.floor(seconds / 60)}:${String(seconds % 60).padStart(2, '0')}`
}

/** Formats a period in hours or days, rounded up. */
export function formatPeriod(ms: number): string {
  const [unit, unitMs] = ms < 86_400_000 ? ['hour', 3_600_000] : ['day', 86_400_000]
  return new Intl.NumberFormat(language, { style: 'unit', unit, unitDisplay: 'long' }).format(
    Math.ceil(ms / unitMs),
  )
}
