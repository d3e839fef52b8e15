/** The progress of a file's upload or download. */

import { type ReactNode, useEffect, useState } from 'react'
import type { FileInfo, MessageView } from 'roost-sdk-js'
import { Icon } from '../components/icon'
import { useRoost } from '../hooks'
import { strings } from '../i18n'

/** Returns the progress of a running transfer, from 0 to 1. */
export function useProgress({ chat, sortKey }: MessageView): number | undefined {
  const roost = useRoost()
  const [progress, setProgress] = useState<number>()
  useEffect(
    () =>
      roost.subscribe(
        (event) =>
          event.type === 'progress' &&
          event.chat === chat &&
          event.sortKey === sortKey &&
          setProgress(event.fraction),
      ),
    [roost, chat, sortKey],
  )
  return progress
}

/** Whether a file is still being uploaded. */
export const isUploadPending = ({ status }: MessageView, { id }: FileInfo): boolean =>
  !id && status?.type === 'queued'

export function ProgressRing({
  progress,
  label,
  onPress,
}: {
  progress: number
  label?: string
  onPress?: () => void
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
      onClick={onPress}
    >
      <Icon name="close" />
    </button>
  )
}
