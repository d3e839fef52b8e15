/** The country list for phone number entry. Number formats are handled by the server. */

import { language } from '../i18n'

const LETTERS = [...'ABCDEFGHIJKLMNOPQRSTUVWXYZ']
/** Unicode regions that have no phone numbers of their own. */
const REGIONS_WITHOUT_NUMBERS = /AQ|BV|CP|CQ|DG|EA|EU|EZ|GS|HM|IC|PN|QO|TF|UM|UN|X[AB]|ZZ/

/** Returns the ISO 3166-1 alpha-2 code and name of each country, sorted by name. */
export function listCountries(): { id: string; name: string }[] {
  const names = new Intl.DisplayNames(language, { type: 'region', fallback: 'none' })
  return LETTERS.flatMap((first) =>
    LETTERS.map((second) => ({ id: first + second, name: names.of(first + second) ?? '' })),
  )
    .filter(({ id, name }) => name && !REGIONS_WITHOUT_NUMBERS.test(id) && isCurrentCountry(id))
    .sort((a, b) => a.name.localeCompare(b.name, language))
}

/**
 * Whether a country code is still in use. `Intl.Locale` replaces obsolete codes with their
 * successors.
 */
const isCurrentCountry = (id: string): boolean => new Intl.Locale(`und-${id}`).region === id

/** Returns the country of the browser's locale. */
export function defaultCountry(): string {
  try {
    return new Intl.Locale(navigator.language).maximize().region?.replace(/\d+/, '') || 'US'
  } catch {
    // WebKit exposes system locales that are not valid language tags, such as "C".
    return 'US'
  }
}
