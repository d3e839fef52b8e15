/** Whether this build is the embeddable element. The bundler removes the unused branch. */
declare const IS_EMBEDDED: boolean
/** The app's styles and icons, inlined only in the element build. */
declare const STYLES: string
declare const ICONS: string
