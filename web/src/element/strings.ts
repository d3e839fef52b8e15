/**
 * Strings that only the element uses. They are kept separate so that the app does not load them.
 */

import { language } from '../i18n'

const en = {
  loading: 'Opening the chat…',
  noChatsHint: 'Your chats will appear here.',
  name: 'Name',
  offline: {
    title: 'Cannot connect to the chat',
    text: 'It will open automatically once it connects.',
  },
  rejected: {
    title: 'The chat could not sign you in',
    text: 'Reload the page. If that does not help, sign in to this site again.',
  },
  suspended: {
    title: 'Your chat account is suspended',
    text: 'Contact the operators of this site for details. Reload the page once your access is restored.',
  },
}

const de: typeof en = {
  loading: 'Der Chat wird geöffnet …',
  noChatsHint: 'Hier erscheinen deine Chats.',
  name: 'Name',
  offline: {
    title: 'Der Chat hat keine Verbindung',
    text: 'Er versucht es weiter und öffnet sich von selbst.',
  },
  rejected: {
    title: 'Der Chat konnte dich nicht anmelden',
    text: 'Lade die Seite neu. Wenn das nicht hilft, melde dich auf dieser Website neu an.',
  },
  suspended: {
    title: 'Dein Chat ist gesperrt',
    text: 'Die Betreiber dieser Website können dir mehr sagen. Lade die Seite neu, wenn sie die Sperre aufgehoben haben.',
  },
}

export const elementStrings = language === 'de' ? de : en
