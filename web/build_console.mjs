// Builds the operator console, which nodes serve on the admin port. It includes the runbook, so
// that the runbook stays readable after the node has died.
import { cpSync, readFileSync, writeFileSync } from 'node:fs'
import { join, posix } from 'node:path'
import { build } from 'esbuild'
import { Marked } from 'marked'

const markdown = new Marked({
  renderer: {
    // The console has no other documents, so a link to one becomes a reference to its file.
    link({ href, tokens }) {
      const text = this.parser.parseInline(tokens)
      if (href.startsWith('#')) return `<a href="#runbook/${href.slice(1)}">${text}</a>`
      const target = href.includes('://') ? href : posix.join('docs/operate', href.split('#')[0])
      return `${text} <small>(${target})</small>`
    },
  },
})

/** Returns the runbook's sections, with the anchors that GitHub gives their headings. */
function renderRunbook() {
  const [, ...sections] = readFileSync('docs/operate/runbook.md', 'utf8').split(/^## /m)
  return sections.map((section) => {
    const [title] = section.split('\n', 1)
    const words = title.toLowerCase().replace(/[^\w -]/g, '')
    const html = markdown.parse(section.slice(title.length))
    return { title, anchor: words.replaceAll(' ', '-'), html }
  })
}

export async function buildConsole(outdir, options) {
  await build({
    ...options,
    entryPoints: { main: 'web/src/console/main.tsx', style: 'web/src/console/console.css' },
    outdir,
    define: { ...options.define, RUNBOOK: JSON.stringify(renderRunbook()) },
  })
  const [icons] = /<symbol.*<\/symbol>/s.exec(readFileSync('web/index.html', 'utf8'))
  const page = readFileSync('web/src/console/index.html', 'utf8')
  writeFileSync(join(outdir, 'index.html'), page.replace('<!-- icons -->', icons))
  cpSync('web/icon.svg', join(outdir, 'icon.svg'))
}
