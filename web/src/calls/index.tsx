/** Voice and video calls. This code is loaded after the first paint. */

import { type ReactNode, useEffect, useState } from 'react'
import { attempt } from '../attempt'
import { IconButton } from '../components/icon'
import { Row } from '../components/row'
import { strings } from '../i18n/calls'
import { CallScreen } from './call_screen'
import { explain, isAlwaysRelayed, isInThisTab, setAlwaysRelayed, useCalls } from './client'

/** React shows nothing next to it until it has loaded, so no call can start before its screen. */
const STYLES_LINK = <link rel="stylesheet" href="calls.css" precedence="default" />

/** Shows this device's call, if it has one. `onCover` reports whether that hides the chats. */
export function CallArea({ onCover }: { onCover: (isCovered: boolean) => void }): ReactNode {
  const [calls, call] = useCalls()
  // A call must not go on without its screen, for example after the app has crashed.
  useEffect(() => () => attempt(() => isInThisTab(calls.current) && calls.hangUp()), [calls])
  return (
    <>
      {STYLES_LINK}
      {call && <CallScreen key={call.chat} calls={calls} call={call} onCover={onCover} />}
    </>
  )
}

export function CallButtons({ chat }: { chat: string }): ReactNode {
  const [calls] = useCalls()
  const start = (isVideo: boolean) => () => calls.start(chat, { isVideo }).catch(explain)
  return (
    <>
      {STYLES_LINK}
      <IconButton
        icon="video"
        variant="start-call"
        label={strings.videoCall.plain}
        onPress={start(true)}
      />
      <IconButton icon="call" label={strings.voiceCall.plain} onPress={start(false)} />
    </>
  )
}

export function RelaySetting(): ReactNode {
  const [isOn, setOn] = useState(isAlwaysRelayed)
  const toggle = (): void => {
    setAlwaysRelayed(!isOn)
    setOn(!isOn)
  }
  return (
    <Row
      icon="call"
      name={strings.alwaysRelay}
      subtitle={strings.alwaysRelayHint}
      trailing={<span className="trailing">{isOn ? strings.on : strings.off}</span>}
      onPress={toggle}
    />
  )
}
