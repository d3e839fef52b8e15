/** The entry points of the code for calls, which the element does not have. */

import { type ComponentType, type ReactNode, Suspense } from 'react'
import { onDemand } from './components/on_demand'

type Module = typeof import('./calls')

const Nothing = (): ReactNode => null

function fromModule<Props extends object>(select: (module: Module) => ComponentType<Props>) {
  const Component = onDemand<Props>(
    async () => (IS_EMBEDDED ? Nothing : select(await import('./calls'))),
    Nothing,
  )
  return (props: Props): ReactNode => (
    <Suspense>
      <Component {...props} />
    </Suspense>
  )
}

export const CallArea = fromModule((module) => module.CallArea)
export const CallButtons = fromModule((module) => module.CallButtons)
export const RelaySetting = fromModule((module) => module.RelaySetting)
