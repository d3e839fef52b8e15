// Builds `<roost-chat>` as one classic script with the app's styles and icons. Pages of other sites load such a script without CORS.
import { readFileSync } from 'node:fs'
import { build } from 'esbuild'

/** What the app's styles say about the page and the window, they say in the element about its box. A site may give `rem` any size. */
function boxed(styles) {
  return styles
    .replace(/(?<=^|[{}])(:root|body)(?=\{)/g, '.page')
    .replace(/@media ?(?=\(max-width:)/g, '@container ')
    .replace(/(\d*\.?\d+)rem\b/g, (_, rems) => `${rems * 16}px`)
}

export async function buildElement(outfile) {
  const common = { bundle: true, minify: true, logLevel: 'warning' }
  const { outputFiles } = await build({ ...common, entryPoints: ['chat/src/element/element.css'], write: false })
  const [, symbols] = /<svg width="0"[^>]*>(.*?)<\/svg>/s.exec(readFileSync('chat/index.html', 'utf8'))
  const define = {
    'process.env.NODE_ENV': '"production"',
    IS_ELEMENT: 'true',
    STYLES: JSON.stringify(boxed(outputFiles[0].text)),
    ICONS: JSON.stringify(`<svg width="0" height="0" aria-hidden="true">${symbols}</svg>`),
  }
  await build({ ...common, entryPoints: ['chat/src/element/index.tsx'], outfile, format: 'iife', target: 'es2022', conditions: ['source'], define })
}
