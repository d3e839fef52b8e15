/** Panel for comparing the safety number with another user. It is loaded on demand. */

import { type ReactNode, useState } from 'react'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Icon } from '../components/icon'
import { QrCode } from '../components/lazy_qr_code'
import { Panel } from '../components/panel'
import { shortName } from '../display_names'
import { useChat, useConnection, useQuery, useRoost } from '../hooks'
import { strings as common, language } from '../i18n'
import { chatPath, verifyPath } from '../routes'

const en = {
  compare: (name: string) =>
    `Meet or call ${name}, and check that you both see the same number. You can also scan each other’s code with the camera app.`,
  covers: (name: string, theirs: number, own: number) =>
    `Devices that can read this chat: ${theirs} of ${name} and ${own} of yours. Check these counts too, and compare the number on each device.`,
  verified: 'Verified on this device. A new device will pause the chat until you accept it.',
  matches: 'The scanned code matches. Go on only if you have scanned it from their screen.',
  differs: 'The scanned code does not match. Someone else may be able to read this chat.',
  changed: 'The number has just changed. Compare it again.',
  mark: 'Mark as verified',
  clear: 'Clear verification',
  unavailable: 'There is no safety number, because this chat has no keys.',
  offline: 'The safety number needs a connection.',
}

const de: typeof en = {
  compare: (name) =>
    `Triff ${name} oder ruf an, und prüft, dass ihr dieselbe Nummer seht. Ihr könnt die Codes auch mit der Kamera‑App scannen.`,
  covers: (name, theirs, own) =>
    `Geräte, die diesen Chat lesen können: ${theirs} von ${name} und ${own} von dir. Prüft auch diese Zahlen, und vergleicht die Nummer auf jedem Gerät.`,
  verified: 'Auf diesem Gerät verifiziert. Ein neues Gerät hält den Chat an, bis du es annimmst.',
  matches:
    'Der Code stimmt überein. Fahre nur fort, wenn du ihn vom anderen Bildschirm gescannt hast.',
  differs: 'Der Code stimmt nicht überein. Möglicherweise kann jemand diesen Chat mitlesen.',
  changed: 'Die Nummer hat sich gerade geändert. Vergleiche sie noch einmal.',
  mark: 'Als verifiziert markieren',
  clear: 'Verifizierung aufheben',
  unavailable: 'Es gibt keine Sicherheitsnummer, weil dieser Chat keine Schlüssel hat.',
  offline: 'Die Sicherheitsnummer braucht eine Verbindung.',
}

const strings = { ...common, ...(language === 'de' ? de : en) }

/** @param scanned The digits in the QR code with which the user has opened this panel, if any. */
export function VerifyPanel({ user, scanned }: { user: string; scanned: string }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const chat = useChat(user)
  const isOnline = useConnection().type === 'online'
  const [attempts, setAttempts] = useState({ count: 0, hasChanged: false })
  const result = useQuery(`${user} ${scanned} ${attempts.count}`, async (roost) => ({
    number: await roost.getSafetyNumber(user),
  }))
  const number = result?.number
  if (!number)
    return (
      <Panel title={strings.safetyNumber} backTo={chatPath(user)}>
        <p className="hint">{result ? strings.unavailable : !isOnline && strings.offline}</p>
      </Panel>
    )
  const { digits, isVerified, deviceCount, ownDeviceCount } = number
  const name = shortName(user, chat?.profile)
  const toggle = (): void =>
    action.run(async () => {
      const isMatch = await roost.setVerified(user, isVerified ? undefined : digits)
      setAttempts({ count: attempts.count + 1, hasChanged: !isMatch })
    })
  const differs = scanned !== '' && scanned !== digits
  const page = IS_EMBEDDED ? '' : location.origin + location.pathname
  const button = (
    <button
      type="button"
      className={isVerified ? 'button wide' : 'button primary wide'}
      disabled={action.isBusy || (differs && !isVerified)}
      onClick={toggle}
    >
      {isVerified ? strings.clear : strings.mark}
    </button>
  )
  return (
    <Panel title={strings.safetyNumber} backTo={chatPath(user)} footer={button}>
      <div className="safety-number">
        <QrCode
          text={`${page}${verifyPath(roost.account?.user ?? '')}/${digits}`}
          label={strings.safetyNumber}
        />
        <p dir="ltr">{digits.match(/\d{5}/g)?.join(' ')}</p>
      </div>
      <ErrorMessage
        text={differs ? strings.differs : attempts.hasChanged ? strings.changed : action.error}
      />
      {(isVerified || scanned === digits) && (
        <p className="banner" role="status">
          <Icon name="verified" />
          {isVerified ? strings.verified : strings.matches}
        </p>
      )}
      <p className="footnote">{strings.compare(name)}</p>
      <p className="footnote">{strings.covers(name, deviceCount, ownDeviceCount)}</p>
    </Panel>
  )
}
