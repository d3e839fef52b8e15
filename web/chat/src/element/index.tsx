/**
 * `<roost-chat token="...">`: the chat in the page of another site. See docs/APPS.md.
 *
 * It lives in a shadow root, and leaves the page's address, history, title, styles and keys alone.
 */

import { createRoot, type Root } from 'react-dom/client'
import { Code, type Refusal, roostId } from 'roost-client'
import { chatAddress, go } from '../place'
import { language, words } from '../words'
import { clearPendingDrafts } from '../talk/draft'
import { Login, openDevice, userIn } from './login'
import type { RoostChatElement } from './roost-chat'

/** The node that has served this script. In a bundle of the site, the attribute `nodes` names them. */
const HOME = new URL('.', new URL(document.currentScript?.getAttribute('src') ?? '/', location.href)).href

class RoostChat extends HTMLElement implements RoostChatElement {
  static readonly observedAttributes = ['token', 'nodes', 'chat']
  readonly #page = Object.assign(document.createElement('div'), { className: 'page', lang: language, dir: words.direction })
  readonly #sight = new IntersectionObserver((entries) => {
    this.#isOnScreen = entries.at(-1)?.isIntersecting ?? false
    this.#draw()
  })
  #isOnScreen = false
  #root?: Root

  constructor() {
    super()
    const shadow = this.attachShadow({ mode: 'open' })
    const styles = new CSSStyleSheet()
    styles.replaceSync(STYLES)
    shadow.adoptedStyleSheets = [styles]
    shadow.innerHTML = ICONS
    shadow.append(this.#page)
    shadow.addEventListener('click', followLink)
    // The page cannot see that a field has the focus, and would take letters for its shortcuts.
    for (const kind of ['keydown', 'keypress', 'keyup']) shadow.addEventListener(kind, (event) => event.stopPropagation())
  }

  connectedCallback(): void {
    this.#root = createRoot(this.#page)
    this.#sight.observe(this)
    this.#draw()
    this.#openChat()
  }

  disconnectedCallback(): void {
    this.#sight.disconnect()
    this.#root?.unmount()
    this.#root = undefined
  }

  attributeChangedCallback(name: string, before: string | null, now: string | null): void {
    if (!this.#root) return
    this.#draw()
    if (name === 'chat' || (name === 'token' && userIn(before) !== userIn(now))) this.#openChat()
  }

  /** Removes this browser from the user's account, and deletes the user's chats here. */
  async signOut(): Promise<void> {
    const user = userIn(this.getAttribute('token'))
    if (!user) return
    const roost = await openDevice(user, this.#nodes())
    clearPendingDrafts(roost.account?.user)
    await roost.signOut().finally(() => roost.close())
  }

  #nodes(): string {
    return this.getAttribute('nodes') ?? HOME
  }

  #openChat(): void {
    const chat = this.getAttribute('chat')
    go(chat ? chatAddress(roostId(chat)) : '#')
  }

  readonly #tellRefusal = ({ code, message }: Refusal): void => {
    console.error(`Roost refuses the token: ${message}`)
    this.dispatchEvent(new CustomEvent('refused', { detail: { code: Code[code], message } }))
  }

  #draw(): void {
    const token = this.getAttribute('token')
    this.#root?.render(token && <Login token={token} nodes={this.#nodes()} isOnScreen={this.#isOnScreen} onRefused={this.#tellRefusal} />)
  }
}

/** The app's links would change the page's address. */
function followLink(event: Event): void {
  const address = event.target instanceof Element && event.target.closest('a')?.getAttribute('href')
  if (!address || !address.startsWith('#')) return
  event.preventDefault()
  go(address)
}

if (!customElements.get('roost-chat')) customElements.define('roost-chat', RoostChat)
