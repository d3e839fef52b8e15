import type { ReactNode } from 'react'
import { strings } from '../i18n'
import { BackButton } from './icon'

/** The frame of a panel such as New chat or Settings, which replaces the chat list. */
export function Panel(props: {
  title: string
  backTo?: string
  footer?: ReactNode
  children: ReactNode
}): ReactNode {
  const { title, backTo = '#', footer, children } = props
  return (
    <div className="panel">
      <header className="top-bar">
        <BackButton to={backTo} label={strings.back} />
        <h1 className="truncate">{title}</h1>
      </header>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users must be able to scroll */}
      <section className="panel-body" tabIndex={0} aria-label={title}>
        {children}
      </section>
      {footer && <footer>{footer}</footer>}
    </div>
  )
}
