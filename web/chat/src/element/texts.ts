/** The texts that only the element has. They are apart from the others, so that the app does not load them. */

import { language } from '../words'

const en = {
  opening: 'Opening the chat…',
  quietHint: 'Your chats appear here.',
  name: 'Name',
  offline: { title: 'The chat has no connection', text: 'It keeps trying, and opens by itself.' },
  refused: { title: 'The chat could not sign you in', text: 'Reload the page. If that does not help, sign in to this site again.' },
  suspended: { title: 'Your chat is suspended', text: 'The people who run this site can tell you more. Reload the page when they have restored your access.' },
}

const de: typeof en = {
  opening: 'Der Chat wird geöffnet …',
  quietHint: 'Hier erscheinen deine Chats.',
  name: 'Name',
  offline: { title: 'Der Chat hat keine Verbindung', text: 'Er versucht es weiter und öffnet sich von selbst.' },
  refused: { title: 'Der Chat konnte dich nicht anmelden', text: 'Lade die Seite neu. Wenn das nicht hilft, melde dich auf dieser Website neu an.' },
  suspended: { title: 'Dein Chat ist gesperrt', text: 'Die Betreiber dieser Website können dir mehr sagen. Lade die Seite neu, wenn sie die Sperre aufgehoben haben.' },
}

export const texts = language === 'de' ? de : en
