import { Component, type ReactNode } from 'react'
import { strings } from '../i18n'
import { replaceRoute } from '../routes'

/** Shows an error and a way back if rendering fails. React would otherwise leave the page blank. */
export class ErrorBoundary extends Component<{ children: ReactNode }, { hasFailed: boolean }> {
  override state = { hasFailed: false }

  static getDerivedStateFromError(): { hasFailed: boolean } {
    return { hasFailed: true }
  }

  readonly #reset = (): void => {
    replaceRoute('#')
    this.setState({ hasFailed: false })
  }

  override render(): ReactNode {
    if (!this.state.hasFailed) return this.props.children
    return (
      <div className="empty-state crash" role="alert">
        <h2>{strings.crashed}</h2>
        <p>{strings.crashedHint}</p>
        <button type="button" className="button primary" onClick={this.#reset}>
          {strings.backToChats}
        </button>
      </div>
    )
  }
}
