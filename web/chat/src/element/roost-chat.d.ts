/** The element `<roost-chat>`. Importing `roost-client/element` defines it. See docs/APPS.md. */

/** Attributes of `<roost-chat>`, for example for the JSX types of a framework. */
export interface RoostChatAttributes {
  /** A new token of the app's backend for this user. */
  token: string
  /** The person or group to open, such as `user:42`. */
  chat?: string
  /** URLs of nodes, separated by spaces. */
  nodes?: string
}

export interface RoostChatEventMap extends HTMLElementEventMap {
  /** The token has added no device. `code` is the name of an error code of the protocol. */
  refused: CustomEvent<{ code: string; message: string }>
}

export interface RoostChatElement extends HTMLElement {
  /** Removes this browser from the user's account, and deletes the user's chats in it. */
  signOut(): Promise<void>
  addEventListener<Type extends keyof RoostChatEventMap>(
    type: Type,
    listener: (event: RoostChatEventMap[Type]) => void,
    options?: boolean | AddEventListenerOptions,
  ): void
  addEventListener(type: string, listener: EventListenerOrEventListenerObject, options?: boolean | AddEventListenerOptions): void
}

declare global {
  interface HTMLElementTagNameMap {
    'roost-chat': RoostChatElement
  }
}
