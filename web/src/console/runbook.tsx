import { type ReactNode, useEffect } from 'react'

/** The sections of `docs/operate/runbook.md`; see `build_console.mjs`. */
declare const RUNBOOK: { title: string; anchor: string; html: string }[]
const sections = RUNBOOK

export const findSection = (anchor: string) => sections.find((it) => it.anchor === anchor)

export function RunbookText({ html }: { html: string }): ReactNode {
  // biome-ignore lint/security/noDangerouslySetInnerHtml: rendered from the runbook at build time
  return <div className="prose" dangerouslySetInnerHTML={{ __html: html }} />
}

export function RunbookPage({ anchor = '' }: { anchor?: string }): ReactNode {
  useEffect(() => void document.getElementById(`runbook-${anchor}`)?.scrollIntoView(), [anchor])
  return (
    <div className="runbook">
      <nav aria-label="Sections">
        {sections.map((it) => (
          <a key={it.anchor} href={`#runbook/${it.anchor}`} aria-current={it.anchor === anchor}>
            {it.title}
          </a>
        ))}
      </nav>
      <article className="box">
        {sections.map((it) => (
          <section key={it.anchor} id={`runbook-${it.anchor}`}>
            <h2>{it.title}</h2>
            <RunbookText html={it.html} />
          </section>
        ))}
      </article>
    </div>
  )
}
