/**
 * The `<roost-chat>` custom element, defined by importing `roost-client/element`. See docs/APPS.md.
 */

/** Attributes of `<roost-chat>`, for example for a framework's JSX types. */
export interface RoostChatAttributes {
  /** A fresh token for this user, issued by your backend. */
  token: string
  /** The user or group to open, such as `user:42`. */
  chat?: string
  /** Space-separated node URLs. */
  nodes?: string
}

export interface RoostChatEventMap extends HTMLElementEventMap {
  /**
   * The server rejected the token, so no device was added. `code` is the name of a protocol error
   * code.
   */
  rejected: CustomEvent<{ code: string; message: string }>
}

export interface RoostChatElement extends HTMLElement {
  /**
   * Removes this browser from the user's account and deletes their local chats.
   *
   * @throws Error if the browser's storage is unavailable.
   */
  signOut(): Promise<void>
  addEventListener<Type extends keyof RoostChatEventMap>(
    type: Type,
    listener: (event: RoostChatEventMap[Type]) => void,
    options?: boolean | AddEventListenerOptions,
  ): void
  addEventListener(
    type: string,
    listener: EventListenerOrEventListenerObject,
    options?: boolean | AddEventListenerOptions,
  ): void
}

declare global {
  interface HTMLElementTagNameMap {
    'roost-chat': RoostChatElement
  }
}
