/** Whether this build is the embeddable element. The bundler removes the unused branch. */
declare const IS_EMBEDDED: boolean
/** Whether the build has the WebAssembly module for end-to-end encryption. */
declare const HAS_ENCRYPTION: boolean
/** The app's styles and icons, inlined only in the element build. */
declare const STYLES: string
declare const ICONS: string
