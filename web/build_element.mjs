// Builds `<roost-chat>` as one classic script that includes the app's styles and icons. Other sites
// can load a classic script without CORS.
import { readFileSync } from 'node:fs'
import { build } from 'esbuild'

/**
 * Rewrites page and viewport rules to apply to the element's box, and converts `rem` to pixels
 * because the host page controls the root font size.
 */
function scopeToElement(styles) {
  return styles
    .replace(/(?<=^|[{}])(:root|body)(?=\{)/g, '.page')
    .replace(/@media ?(?=\(max-width:)/g, '@container ')
    .replace(/(\d*\.?\d+)rem\b/g, (_, rems) => `${rems * 16}px`)
}

export async function buildElement(outfile) {
  const commonOptions = { bundle: true, minify: true, logLevel: 'warning' }
  const { outputFiles } = await build({
    ...commonOptions,
    entryPoints: ['web/src/element/element.css'],
    write: false,
  })
  const [, symbols] = /<svg width="0"[^>]*>(.*?)<\/svg>/s.exec(
    readFileSync('web/index.html', 'utf8'),
  )
  const define = {
    'process.env.NODE_ENV': '"production"',
    IS_EMBEDDED: 'true',
    HAS_ENCRYPTION: 'true',
    STYLES: JSON.stringify(scopeToElement(outputFiles[0].text)),
    ICONS: JSON.stringify(`<svg width="0" height="0" aria-hidden="true">${symbols}</svg>`),
  }
  await build({
    ...commonOptions,
    entryPoints: ['web/src/element/index.tsx'],
    outfile,
    format: 'iife',
    inject: ['web/src/script_url.ts'],
    target: 'es2022',
    conditions: ['source'],
    define,
  })
}
