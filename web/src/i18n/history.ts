/** UI strings of the history screens, which are not part of the first load. */

import { strings as common, language } from '.'

const en = {
  chatHistoryHint:
    'Only your devices have all of your chats. Keep a copy in case you lose this browser’s data.',
  exportChats: 'Export to a file',
  importChats: 'Import from a file',
  requestChats: 'Get from another device',
  export: 'Export',
  import: 'Import',
  exportHint:
    'The file contains your messages, downloaded files and contacts. It is encrypted with your passphrase.',
  importHint: (name: string) => `The chats in ${name} will be added to those in this browser.`,
  passphrase: 'Passphrase',
  newPassphrase: (length: number) => `Passphrase, at least ${length} characters`,
  passphraseWarning:
    'You will need this passphrase to import the file. It cannot be recovered, so write it down.',
  chatsExported: (name: string) => `Exported as ${name}`,
  chatsImported: 'Your chats were imported',
  archiveErrors: {
    format: 'This file is not a Roost export.',
    passphrase: 'The passphrase is wrong, or the file is damaged.',
    damaged: 'The file is damaged or incomplete. Anything before the damage was imported.',
    user: 'This file belongs to another account.',
  },
  getChats: 'Bring your chats along',
  getChatsHint: 'Open the chat list on your other device and approve the transfer there.',
  sendChatsQuestion: (name: string) => `Send your chats to “${name}”?`,
  sendChatsHint:
    'It will get all messages and files in this browser. If it is not your device, remove it in Settings.',
  sendChats: 'Send chats',
  doNotSend: 'Do not send',
  waitingFor: (name: string) => `Waiting for “${name}”`,
  compareDigits: 'Do both devices show these digits?',
  compareDigitsHint: 'Confirm only if you can see both screens yourself.',
  digitsMatch: 'They match',
  digitsDiffer: 'No, stop',
  sendingChats: (name: string) => `Sending chats to “${name}”`,
  receivingChats: 'Receiving your chats',
  confirmOnBoth: 'The transfer starts once you have confirmed on both devices.',
  chatsReleased: 'Your chats are on their way. Confirm on the other device to show them there.',
  sendingStoppedHint:
    'The other device stopped or was signed out. It keeps any chats that were already sent.',
  contested: 'More than one device has asked for your chats. Check Devices in Settings first.',
  qrTransferFailedHint:
    'The other device or its data could not be verified. Check Devices in Settings, then export to a file on your old device.',
  keepOpen: 'Keep Roost open on both devices. You can chat in the meantime.',
  stop: 'Stop',
  chatsSent: (name: string) => `Your chats are now also on “${name}”`,
  chatsReceived: 'Your chats are here',
  transferStopped: 'The transfer was stopped',
  transferStoppedHint: 'The other device declined, stopped or was signed out.',
  transferFailed: 'The transfer failed',
  transferFailedHint:
    'Some data did not get through intact. Try again from the new device, or export to a file in Settings.',
  transferOverLimit:
    'The server has no room for the transfer. Export to a file in Settings instead.',
}

const de: typeof en = {
  chatHistoryHint:
    'Nur deine Geräte haben alle deine Chats. Bewahre eine Kopie auf, falls die Daten dieses Browsers verloren gehen.',
  exportChats: 'In eine Datei exportieren',
  importChats: 'Aus einer Datei importieren',
  requestChats: 'Von anderem Gerät holen',
  export: 'Exportieren',
  import: 'Importieren',
  exportHint:
    'Die Datei enthält deine Nachrichten, geladenen Dateien und Kontakte. Sie wird mit deiner Passphrase verschlüsselt.',
  importHint: (name: string) =>
    `Die Chats aus ${name} werden zu denen in diesem Browser hinzugefügt.`,
  passphrase: 'Passphrase',
  newPassphrase: (length: number) => `Passphrase, mindestens ${length} Zeichen`,
  passphraseWarning:
    'Du brauchst die Passphrase zum Importieren. Sie lässt sich nicht wiederherstellen, also schreib sie auf.',
  chatsExported: (name: string) => `Als ${name} exportiert`,
  chatsImported: 'Deine Chats wurden importiert',
  archiveErrors: {
    format: 'Diese Datei ist kein Roost-Export.',
    passphrase: 'Die Passphrase ist falsch oder die Datei ist beschädigt.',
    damaged: 'Die Datei ist beschädigt oder unvollständig. Alles vor dem Schaden wurde importiert.',
    user: 'Diese Datei gehört zu einem anderen Konto.',
  },
  getChats: 'Nimm deine Chats mit',
  getChatsHint: 'Öffne die Chatliste auf deinem anderen Gerät und bestätige dort die Übertragung.',
  sendChatsQuestion: (name: string) => `Deine Chats an „${name}“ senden?`,
  sendChatsHint:
    'Es erhält alle Nachrichten und Dateien aus diesem Browser. Wenn es nicht dein Gerät ist, entferne es in den Einstellungen.',
  sendChats: 'Chats senden',
  doNotSend: 'Nicht senden',
  waitingFor: (name: string) => `Warten auf „${name}“`,
  compareDigits: 'Zeigen beide Geräte diese Ziffern?',
  compareDigitsHint: 'Bestätige nur, wenn du beide Bildschirme selbst siehst.',
  digitsMatch: 'Ja, gleich',
  digitsDiffer: 'Nein, abbrechen',
  sendingChats: (name: string) => `Chats werden an „${name}“ gesendet`,
  receivingChats: 'Deine Chats werden empfangen',
  confirmOnBoth: 'Die Übertragung beginnt, sobald du auf beiden Geräten bestätigt hast.',
  chatsReleased:
    'Deine Chats sind unterwegs. Bestätige auf dem anderen Gerät, um sie dort zu sehen.',
  sendingStoppedHint:
    'Das andere Gerät hat abgebrochen oder wurde abgemeldet. Bereits gesendete Chats bleiben dort.',
  contested:
    'Mehrere Geräte haben deine Chats angefragt. Prüfe zuerst die Geräte in den Einstellungen.',
  qrTransferFailedHint:
    'Das andere Gerät oder seine Daten ließen sich nicht bestätigen. Prüfe die Geräte in den Einstellungen und exportiere dann auf dem alten Gerät eine Datei.',
  keepOpen: 'Lass Roost auf beiden Geräten geöffnet. Du kannst währenddessen chatten.',
  stop: 'Beenden',
  chatsSent: (name: string) => `Deine Chats sind jetzt auch auf „${name}“`,
  chatsReceived: 'Deine Chats sind da',
  transferStopped: 'Die Übertragung wurde beendet',
  transferStoppedHint: 'Das andere Gerät hat abgelehnt, abgebrochen oder wurde abgemeldet.',
  transferFailed: 'Die Übertragung ist fehlgeschlagen',
  transferFailedHint:
    'Manche Daten kamen nicht unversehrt an. Versuche es auf dem neuen Gerät noch einmal oder exportiere in den Einstellungen eine Datei.',
  transferOverLimit:
    'Der Server hat keinen Platz für die Übertragung. Exportiere stattdessen in den Einstellungen eine Datei.',
}

const LANGUAGES: Record<string, typeof en> = { en, de }

export const strings = { ...common, ...(LANGUAGES[language] ?? en) }
