/** UI strings of the call screen, which is not part of the first load. */

import { strings as common, language } from '.'

const en = {
  callWith: (name: string) => `Call with ${name}`,
  states: {
    calling: 'Calling…',
    ringing: 'Ringing…',
    connecting: 'Connecting…',
    connected: 'Connected',
    reconnecting: 'Reconnecting…',
    otherTab: 'The call is in another tab',
  },
  endReasons: {
    hungUp: 'Call ended',
    superseded: 'Call ended',
    declined: 'Call declined',
    busy: 'In another call',
    unanswered: 'No answer',
    answeredElsewhere: 'Answered on another device',
    rejected: 'The call could not be placed. The chat shows why.',
    failed: 'The connection failed. Check your network, or try another one, and call again.',
  },
  problems: {
    microphoneDenied: common.microphoneBlocked,
    microphoneMissing: 'No microphone was found. Connect one and try again.',
    microphoneUnavailable:
      'The microphone does not start. Close other apps that use it and try again.',
    cameraDenied: 'To be seen, allow the camera in the browser’s settings for this site.',
    cameraMissing: 'No camera was found. Connect one to be seen.',
    cameraUnavailable: 'The camera does not start. Close other apps that use it and try again.',
    unsupported: 'This browser cannot make calls. Use a current Chrome, Firefox or Safari.',
    offline: 'Calls need a connection. Try again when you are back online.',
    busy: 'You are already in a call.',
    paused: 'This chat’s encryption has changed. Accept that in the chat, or calls cannot connect.',
    noRelay: 'This server has no relay for calls. Turn off “Always relay calls” in the settings.',
  },
  decline: 'Decline',
  acceptVoice: 'Without video',
  hangUp: 'End call',
  callAgain: 'Call again',
  muteMicrophone: 'Mute',
  unmuteMicrophone: 'Unmute',
  cameraOn: 'Turn on camera',
  cameraOff: 'Turn off camera',
  expand: 'Enlarge call',
  collapse: 'Show chats',
  peerMuted: 'Their microphone is off',
  notEndToEnd: 'Not end‑to‑end encrypted',
  alwaysRelay: 'Always relay calls',
  alwaysRelayHint: 'Hides this device’s IP address from the other person',
}

const de: typeof en = {
  callWith: (name) => `Anruf mit ${name}`,
  states: {
    calling: 'Wird angerufen …',
    ringing: 'Es klingelt …',
    connecting: 'Wird verbunden …',
    connected: 'Verbunden',
    reconnecting: 'Wird neu verbunden …',
    otherTab: 'Der Anruf läuft in einem anderen Tab',
  },
  endReasons: {
    hungUp: 'Anruf beendet',
    superseded: 'Anruf beendet',
    declined: 'Anruf abgelehnt',
    busy: 'In einem anderen Gespräch',
    unanswered: 'Keine Antwort',
    answeredElsewhere: 'Auf einem anderen Gerät angenommen',
    rejected: 'Der Anruf war nicht möglich. Der Grund steht im Chat.',
    failed:
      'Die Verbindung ist fehlgeschlagen. Prüfe oder wechsle dein Netz und ruf noch einmal an.',
  },
  problems: {
    microphoneDenied: common.microphoneBlocked,
    microphoneMissing:
      'Es wurde kein Mikrofon gefunden. Schließe eines an und versuche es noch einmal.',
    microphoneUnavailable: 'Das Mikrofon startet nicht. Schließe andere Apps, die es nutzen.',
    cameraDenied: 'Um gesehen zu werden, erlaube die Kamera in den Einstellungen für diese Seite.',
    cameraMissing: 'Es wurde keine Kamera gefunden. Schließe eine an, um gesehen zu werden.',
    cameraUnavailable: 'Die Kamera startet nicht. Schließe andere Apps, die sie nutzen.',
    unsupported:
      'Dieser Browser kann nicht anrufen. Nutze einen aktuellen Chrome, Firefox oder Safari.',
    offline: 'Anrufe brauchen eine Verbindung. Versuche es, wenn du wieder online bist.',
    busy: 'Du bist schon in einem Gespräch.',
    paused: 'Die Verschlüsselung hat sich geändert. Bestätige das im Chat, damit Anrufe verbinden.',
    noRelay:
      'Dieser Server leitet keine Anrufe weiter. Schalte „Anrufe immer umleiten“ in den Einstellungen aus.',
  },
  decline: 'Ablehnen',
  acceptVoice: 'Ohne Video',
  hangUp: 'Auflegen',
  callAgain: 'Noch einmal anrufen',
  muteMicrophone: 'Stummschalten',
  unmuteMicrophone: 'Mikrofon einschalten',
  cameraOn: 'Kamera einschalten',
  cameraOff: 'Kamera ausschalten',
  expand: 'Anruf vergrößern',
  collapse: 'Chats anzeigen',
  peerMuted: 'Das andere Mikrofon ist aus',
  notEndToEnd: 'Nicht Ende‑zu‑Ende verschlüsselt',
  alwaysRelay: 'Anrufe immer umleiten',
  alwaysRelayHint: 'Verbirgt die IP-Adresse dieses Geräts vor der anderen Person',
}

const LANGUAGES: Record<string, typeof en> = { en, de }

export const strings = { ...common, ...(LANGUAGES[language] ?? en) }
