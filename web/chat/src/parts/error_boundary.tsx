import { Component, type ReactNode } from 'react'
import { goInstead } from '../place'
import { words } from '../words'

/** Shows a message and a way back if rendering fails. React would leave the page blank. */
export class ErrorBoundary extends Component<{ children: ReactNode }, { hasFailed: boolean }> {
  override state = { hasFailed: false }

  static getDerivedStateFromError(): { hasFailed: boolean } {
    return { hasFailed: true }
  }

  readonly #goBack = (): void => {
    goInstead('#')
    this.setState({ hasFailed: false })
  }

  override render(): ReactNode {
    if (!this.state.hasFailed) return this.props.children
    return (
      <div className="blank crash" role="alert">
        <h2>{words.crashed}</h2>
        <p>{words.crashedHint}</p>
        <button type="button" className="button go" onClick={this.#goBack}>
          {words.backToChats}
        </button>
      </div>
    )
  }
}
