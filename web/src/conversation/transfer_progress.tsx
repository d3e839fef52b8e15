/** The progress of a file's upload or download. */

import { type ReactNode, useEffect, useState } from 'react'
import type { FileMetadata, Message } from 'roost-sdk-js'
import { attempt } from '../attempt'
import { Icon } from '../components/icon'
import { useRoost } from '../hooks'
import { strings } from '../i18n'

/** Returns the progress of a running transfer, from 0 to 1. */
export function useProgress({ chat, localId }: Message): number | undefined {
  const roost = useRoost()
  const [progress, setProgress] = useState<number>()
  useEffect(
    () =>
      roost.subscribe(
        (event) =>
          event.type === 'progress' &&
          event.chat === chat &&
          event.localId === localId &&
          setProgress(event.fraction),
      ),
    [roost, chat, localId],
  )
  return progress
}

/** Whether a file is still being uploaded. */
export const isUploadPending = ({ status }: Message, { id }: FileMetadata): boolean =>
  !id && status?.type === 'queued'

export function ProgressRing({
  progress,
  label,
  onPress,
}: {
  progress: number
  label?: string
  onPress?: () => unknown
}): ReactNode {
  const style = { '--progress': Math.max(0.04, progress) } as object
  if (!label)
    return (
      <span
        className="progress-ring"
        role="progressbar"
        aria-label={strings.file}
        aria-valuenow={Math.round(progress * 100)}
        style={style}
      />
    )
  return (
    <button
      type="button"
      className="progress-ring"
      style={style}
      aria-label={label}
      title={strings.cancel}
      onClick={() => attempt(onPress)}
    >
      <Icon name="close" />
    </button>
  )
}
