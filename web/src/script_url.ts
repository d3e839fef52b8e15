/** Replaces `import.meta.url` in the builds that are classic scripts. */
const url = (globalThis.document?.currentScript as HTMLScriptElement | null)?.src || location.href

export { url as 'import.meta.url' }
