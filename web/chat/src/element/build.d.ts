/** Whether this build is the element for other sites. The bundler drops the code of the other case. */
declare const IS_ELEMENT: boolean
/** The app's styles and icons. Only the element has them in its script. */
declare const STYLES: string
declare const ICONS: string
