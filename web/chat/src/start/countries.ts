/** The countries that people choose from. The server knows how their numbers are written. */

import { language } from '../words'

const LETTERS = [...'ABCDEFGHIJKLMNOPQRSTUVWXYZ']
/** Regions of Unicode that have no phone numbers of their own. */
const WITHOUT_NUMBERS = /AQ|BV|CP|CQ|DG|EA|EU|EZ|GS|HM|IC|PN|QO|TF|UM|UN|X[AB]|ZZ/

/** The two letters of ISO 3166-1 and the name of each country, in the order of the names. */
export function countries(): { id: string; name: string }[] {
  const names = new Intl.DisplayNames(language, { type: 'region', fallback: 'none' })
  return LETTERS.flatMap((first) => LETTERS.map((second) => ({ id: first + second, name: names.of(first + second) ?? '' })))
    .filter(({ id, name }) => name && !WITHOUT_NUMBERS.test(id) && isCurrent(id))
    .sort((a, b) => a.name.localeCompare(b.name, language))
}

/** A locale replaces the letters of a country that no longer exists. */
const isCurrent = (id: string): boolean => new Intl.Locale(`und-${id}`).region === id

/** The country of this browser's language. */
export function countryHere(): string {
  try {
    return new Intl.Locale(navigator.language).maximize().region?.replace(/\d+/, '') || 'US'
  } catch {
    // WebKit passes on locales of the system that are no language tags, such as "C".
    return 'US'
  }
}
