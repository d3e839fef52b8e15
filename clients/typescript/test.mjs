// Bundles and runs the SDK's tests: `npm test`. They need the code that `npm run generate` writes.
import { spawnSync } from 'node:child_process'
import { readdirSync, rmSync } from 'node:fs'
import { build } from 'esbuild'

const directory = 'tests'
const entries = readdirSync(directory).filter((file) => file.endsWith('.test.ts'))
// Bundle the tests outside node_modules, because Node.js skips test files there.
const outdir = 'bundled-tests'
rmSync(outdir, { recursive: true, force: true })
await build({
  entryPoints: entries.map((file) => `${directory}/${file}`),
  outdir,
  outExtension: { '.js': '.mjs' },
  bundle: true,
  packages: 'external',
  platform: 'node',
  format: 'esm',
  sourcemap: 'inline',
  logLevel: 'warning',
})
const files = entries.map((file) => `${outdir}/${file.replace(/\.ts$/, '.mjs')}`)
const { status } = spawnSync(process.execPath, ['--enable-source-maps', '--test', ...files], {
  stdio: 'inherit',
})
process.exit(status ?? 1)
