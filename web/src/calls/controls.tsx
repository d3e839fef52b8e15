/** The buttons of a call. */

import { type ReactNode, useRef } from 'react'
import type { Call, Calls } from 'roost-sdk-js/calls'
import { Icon } from '../components/icon'
import { strings } from '../i18n/calls'

interface ControlsProps {
  calls: Calls
  call: Call
  /** Runs an action, and shows its error in the call screen. */
  run: (action: () => unknown) => void
  onAccept: (isVideo: boolean) => void
}

export function Controls({ calls, call, run, onAccept }: ControlsProps): ReactNode {
  const { state, isVideo, isMuted, localVideo } = call
  const button = (icon: string, label: string, variant: string, action: () => unknown) => (
    <CallButton icon={icon} label={label} variant={variant} onPress={() => run(action)} />
  )
  if (state === 'ended')
    return (
      <>
        {call.endReason === 'failed' &&
          button('call', strings.callAgain, 'accept', () => calls.start(call.chat, { isVideo }))}
        {button('close', strings.dismiss, '', () => calls.dismiss())}
      </>
    )
  if (state === 'ringing' && !call.isOutgoing)
    return (
      <>
        {button('call', strings.decline, 'hang-up', () => calls.hangUp())}
        {isVideo && (
          <CallButton icon="call" label={strings.acceptVoice} onPress={() => onAccept(false)} />
        )}
        <CallButton
          icon={isVideo ? 'video' : 'call'}
          label={strings.accept}
          variant="accept"
          onPress={() => onAccept(isVideo)}
        />
      </>
    )
  const microphoneLabel = isMuted ? strings.unmuteMicrophone : strings.muteMicrophone
  const cameraLabel = localVideo ? strings.cameraOff : strings.cameraOn
  // The key keeps a focused "Accept" from turning into "End call".
  return (
    <span key="active" className="contents">
      {state !== 'otherTab' && (
        <>
          {button('mic', microphoneLabel, isMuted ? 'off' : '', () => calls.setMuted(!isMuted))}
          {button('video', cameraLabel, localVideo ? '' : 'off', () =>
            calls.setCameraOn(!localVideo),
          )}
        </>
      )}
      {button('call', strings.hangUp, 'hang-up', () => calls.hangUp())}
    </span>
  )
}

function CallButton(props: {
  icon: string
  label: string
  variant?: string
  onPress: () => void
}): ReactNode {
  const { icon, label, variant = '', onPress } = props
  const wasClicked = useRef(false)
  return (
    <button
      type="button"
      className={`call-button ${variant}`}
      aria-label={label}
      title={label}
      onClick={({ detail }) => {
        // The first click of a double click can put another button under the pointer.
        wasClicked.current ||= detail < 2
        if (wasClicked.current) onPress()
      }}
    >
      <i>
        <Icon name={icon} />
      </i>
      <span>{label}</span>
    </button>
  )
}
