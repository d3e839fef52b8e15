// Builds the SDK and the web app: `node build.mjs OUTPUT-DIRECTORY`. Nodes serve both, so clients
// get the SDK version that matches the cluster: `client.js` and `roost-chat.js` for pages, and
// `roost-client-VERSION.tgz` for npm.
import { execFileSync } from 'node:child_process'
import { createHash } from 'node:crypto'
import { cpSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join, resolve } from 'node:path'
import { gzipSync } from 'node:zlib'
import { build } from 'esbuild'
import { buildElement } from './build_element.mjs'

/** Size budget for the first visit: the page, the service worker and all precached files. */
const FIRST_LOAD_BYTES_MAX = 200_000

const [, , out = 'node_modules/.chat'] = process.argv
const binDirectory = join(import.meta.dirname, 'node_modules/.bin')
const env = { ...process.env, PATH: `${binDirectory}:${process.env.PATH}` }
const run = (command, args, cwd = '.') =>
  execFileSync(join(binDirectory, command), args, { cwd, env, stdio: 'inherit' })

run('buf', ['generate'], 'client')
for (const project of ['client/src/core', 'client', 'chat']) run('tsc', ['-p', project])

rmSync(out, { recursive: true, force: true })
mkdirSync(out, { recursive: true })
const define = { 'process.env.NODE_ENV': '"production"', IS_ELEMENT: 'false' }
const module = {
  bundle: true,
  minify: true,
  format: 'esm',
  target: 'es2022',
  conditions: ['source'],
  logLevel: 'warning',
  define,
}
await build({
  entryPoints: { main: 'chat/src/main.tsx' },
  outdir: out,
  ...module,
  splitting: true,
})
await build({
  entryPoints: { main: 'chat/src/style/main.css' },
  outdir: out,
  bundle: true,
  minify: true,
  logLevel: 'warning',
})
for (const file of ['index.html', 'dusk.svg', 'icon.svg', 'manifest.webmanifest'])
  cpSync(`chat/${file}`, join(out, file))
const precached = readdirSync(out)
const digest = (bytes) => createHash('sha256').update(bytes).digest('base64')
const files = Object.fromEntries(
  precached.map((file) => [
    file.replace('index.html', ''),
    `sha256-${digest(readFileSync(join(out, file)))}`,
  ]),
)
await build({
  entryPoints: { worker: 'chat/src/cache_worker.ts' },
  outdir: out,
  bundle: true,
  minify: true,
  define: { BUILD: JSON.stringify({ id: digest(JSON.stringify(files)), files }) },
  logLevel: 'warning',
})
await build({ entryPoints: { client: 'client/src/index.ts' }, outdir: out, ...module })
await build({
  entryPoints: { push: 'chat/src/push_worker.ts' },
  outdir: out,
  ...module,
  format: 'iife',
})
rmSync('client/dist', { recursive: true, force: true })
run('tsc', ['-p', 'tsconfig.dist.json'], 'client')
// Inline two dependencies of which only a few functions are used.
const inlined = ['client/dist/app_ids.js', 'client/dist/core/image_headers.js']
await build({
  entryPoints: inlined,
  outdir: 'client/dist',
  allowOverwrite: true,
  bundle: true,
  format: 'esm',
  logLevel: 'warning',
})
await buildElement(join(out, 'roost-chat.js'))
cpSync(join(out, 'roost-chat.js'), 'client/dist/roost-chat.js')
cpSync('chat/src/element/roost-chat.d.ts', 'client/dist/roost-chat.d.ts')
const packed = execFileSync(
  'npm',
  ['pack', '--json', '--ignore-scripts', '--pack-destination', resolve(out)],
  { cwd: 'client', env },
)
// Also publish under a fixed name. Lockfiles should use the versioned name, because that file never
// changes: an upgrade either keeps it or removes it.
cpSync(join(out, JSON.parse(packed)[0].filename), join(out, 'roost-client.tgz'))

let bytes = 0
for (const file of readdirSync(out).filter((file) => !file.endsWith('.tgz'))) {
  const compressed = gzipSync(readFileSync(join(out, file)), { level: 9 })
  writeFileSync(join(out, `${file}.gz`), compressed)
  if (precached.includes(file) || file === 'worker.js') bytes += compressed.length
}
console.log(`${out}: ${Math.round(bytes / 1000)} KB compressed on first load`)
if (bytes > FIRST_LOAD_BYTES_MAX)
  throw new Error(`the first load must not exceed ${FIRST_LOAD_BYTES_MAX / 1000} KB`)
