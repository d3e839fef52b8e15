import { type ComponentType, lazy, type ReactNode } from 'react'
import { useUpdate } from '../app_update'
import { strings } from '../i18n'

/**
 * Like `lazy`, for code that is not precached. Loading it fails while offline, and after the
 * cluster has been upgraded to another build. That must not take down the rest of the app.
 */
export function onDemand<Props extends object>(
  load: () => Promise<ComponentType<Props>>,
  Fallback: ComponentType<Props> = LoadFailed,
) {
  return lazy<ComponentType<Props>>(async () => ({ default: await load().catch(() => Fallback) }))
}

function LoadFailed(): ReactNode {
  const reload = useUpdate() ?? (() => location.reload())
  return (
    <p className="hint" role="alert">
      {strings.loadFailed}{' '}
      <button type="button" className="link-button" onClick={reload}>
        {strings.reload}
      </button>
    </p>
  )
}
