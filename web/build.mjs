// Builds the SDK, the web app and the operator console. Run
// `node web/build.mjs OUTPUT-DIRECTORY [ENCRYPTION-MODULE]` in the repository root. Without the
// WebAssembly module, which `cargo xtask web` builds, the app offers only unencrypted accounts.
//
// Nodes serve the SDK, so clients get the version that matches the cluster: `client.js` and
// `roost-chat.js` for pages, and `roost-sdk-js-VERSION.tgz` for npm.
import { execFileSync } from 'node:child_process'
import { createHash } from 'node:crypto'
import { cpSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join, resolve } from 'node:path'
import { brotliCompressSync, gzipSync } from 'node:zlib'
import { build } from 'esbuild'
import { buildConsole } from './build_console.mjs'
import { buildElement } from './build_element.mjs'

const SDK = 'clients/typescript'
const APP = 'web/src/main.tsx'
/** Size budget for the first visit: the page, the service worker and all precached files. */
const FIRST_LOAD_BYTES_MAX = 200_000
/** Chunks that are not precached, because few visits need them. */
const ON_DEMAND = /^(history|qr_code|recorder|player|media_info|emoji_grid|verify)-/
/**
 * Size budgets of the parts that are loaded after the first paint, by the start of their files'
 * names. They are precached: an encrypted account cannot connect without the first, and a call must
 * ring even if the node that served the page is down.
 */
const DEFERRED_BYTES_MAX = { encryption: 220_000, calls: 10_000 }

const [, , outdir = 'node_modules/.chat', wasm] = process.argv
const binDirectory = join(import.meta.dirname, '../node_modules/.bin')
const env = { ...process.env, PATH: `${binDirectory}:${process.env.PATH}` }
const run = (command, args, cwd = '.') =>
  execFileSync(join(binDirectory, command), args, { cwd, env, stdio: 'inherit' })

for (const project of [SDK, 'web']) run('buf', ['generate'], project)
for (const project of [`${SDK}/src/core`, SDK, 'web']) run('tsc', ['-p', project])

rmSync(outdir, { recursive: true, force: true })
mkdirSync(outdir, { recursive: true })
const define = {
  'process.env.NODE_ENV': '"production"',
  IS_EMBEDDED: 'false',
  HAS_ENCRYPTION: `${Boolean(wasm)}`,
}
const moduleOptions = {
  bundle: true,
  minify: true,
  format: 'esm',
  target: 'es2022',
  conditions: ['source'],
  logLevel: 'warning',
  define,
}
/**
 * Makes each lazily loaded module import the app, so that all other code ends up in one chunk.
 * esbuild would otherwise split it by the modules that share it, which compresses 8 KB worse.
 */
const oneSharedChunk = {
  name: 'one-shared-chunk',
  setup(build) {
    const lazyPaths = new Set()
    build.onResolve({ filter: /^\./ }, async ({ kind, path, resolveDir }) => {
      if (kind === 'dynamic-import')
        lazyPaths.add((await build.resolve(path, { kind: 'import-statement', resolveDir })).path)
    })
    build.onLoad({ filter: /\.tsx?$/ }, ({ path }) => {
      if (!lazyPaths.has(path)) return
      const contents = `${readFileSync(path)}\nimport ${JSON.stringify(resolve(APP))}`
      return { contents, loader: 'default' }
    })
  },
}
/**
 * Leaves out protobuf's JSON format, which is 4 KB. The SDK uses the binary one, but Connect chooses
 * at run time, so tree shaking keeps both.
 */
const noProtobufJson = {
  name: 'no-protobuf-json',
  setup(build) {
    build.onLoad({ filter: /@bufbuild\/protobuf\/dist\/esm\/(from|to)-json\.js$/ }, ({ path }) => {
      const functions = readFileSync(path, 'utf8').match(/^export function \w+/gm)
      const body = "() { throw new Error('this build has no protobuf JSON') }\n"
      return { contents: functions.map((start) => start + body).join('') }
    })
  },
}
await build({
  entryPoints: { main: APP },
  outdir,
  ...moduleOptions,
  splitting: true,
  plugins: [oneSharedChunk, noProtobufJson],
})
await build({
  entryPoints: { main: 'web/src/style/main.css', calls: 'web/src/style/calls.css' },
  outdir,
  bundle: true,
  minify: true,
  logLevel: 'warning',
})
for (const file of ['index.html', 'dusk.svg', 'icon.svg', 'manifest.webmanifest'])
  cpSync(`web/${file}`, join(outdir, file))
/** Puts the WebAssembly module next to the code in a directory, which loads it from there. */
const addModule = (directory) =>
  wasm
    ? cpSync(wasm, `${directory}/encryption.wasm`)
    : rmSync(`${directory}/encryption.wasm`, { force: true })
for (const directory of [outdir, `${SDK}/src`]) addModule(directory)
const appFiles = readdirSync(outdir)
const onDemand = appFiles.filter((file) => ON_DEMAND.test(file))
const precached = appFiles.filter((file) => !onDemand.includes(file))
const digest = (bytes) => createHash('sha256').update(bytes).digest('base64')
const files = Object.fromEntries(
  appFiles.map((file) => [
    file.replace('index.html', ''),
    `sha256-${digest(readFileSync(join(outdir, file)))}`,
  ]),
)
await build({
  entryPoints: { worker: 'web/src/cache_worker.ts' },
  outdir,
  bundle: true,
  minify: true,
  define: { BUILD: JSON.stringify({ id: digest(JSON.stringify(files)), files, onDemand }) },
  logLevel: 'warning',
})
await build({
  stdin: { contents: "export * from './index'; export * from './calls'", resolveDir: `${SDK}/src` },
  outfile: join(outdir, 'client.js'),
  ...moduleOptions,
})
await build({
  entryPoints: { push: 'web/src/push_worker.ts' },
  outdir,
  ...moduleOptions,
  format: 'iife',
  inject: ['web/src/script_url.ts'],
})
rmSync(`${SDK}/dist`, { recursive: true, force: true })
run('tsc', ['-p', 'tsconfig.dist.json'], SDK)
addModule(`${SDK}/dist`)
// Bundle these two modules with their dependencies, because they use only a few functions from
// them.
const modulesToBundle = [`${SDK}/dist/app_ids.js`, `${SDK}/dist/core/image_headers.js`]
await build({
  entryPoints: modulesToBundle,
  outdir: `${SDK}/dist`,
  allowOverwrite: true,
  // A second copy of the error classes would fail `instanceof`.
  external: ['./core/errors.js'],
  bundle: true,
  format: 'esm',
  logLevel: 'warning',
})
await buildElement(join(outdir, 'roost-chat.js'))
cpSync(join(outdir, 'roost-chat.js'), `${SDK}/dist/roost-chat.js`)
cpSync('web/src/element/roost-chat.d.ts', `${SDK}/dist/roost-chat.d.ts`)
const packOutput = execFileSync(
  'npm',
  ['pack', '--json', '--ignore-scripts', '--pack-destination', resolve(outdir)],
  { cwd: SDK, env },
)
// Also publish under a fixed name. Lockfiles should use the versioned name, because the content
// under that name never changes: a cluster upgrade either keeps the file or removes it.
cpSync(join(outdir, JSON.parse(packOutput)[0].filename), join(outdir, 'roost-sdk-js.tgz'))

const firstLoadBytes = { br: 0, gz: 0 }
const deferredBytes = { encryption: 0, calls: 0 }
for (const file of readdirSync(outdir).filter((file) => !file.endsWith('.tgz'))) {
  const content = readFileSync(join(outdir, file))
  const [part] = file.split(/[-.]/)
  const variants = { br: brotliCompressSync(content), gz: gzipSync(content, { level: 9 }) }
  for (const [extension, bytes] of Object.entries(variants)) {
    writeFileSync(join(outdir, `${file}.${extension}`), bytes)
    if (!(part in deferredBytes) && (precached.includes(file) || file === 'worker.js'))
      firstLoadBytes[extension] += bytes.length
  }
  if (part in deferredBytes) deferredBytes[part] += variants.br.length
}
await buildConsole(join(outdir, 'operator-console'), moduleOptions)
const [brotliKb, gzipKb] = Object.values(firstLoadBytes).map((bytes) => Math.round(bytes / 1000))
console.log(`${outdir}: ${brotliKb} KB compressed on first load (${gzipKb} KB without Brotli)`)
for (const [part, bytes] of Object.entries(deferredBytes)) {
  console.log(`${part}: ${Math.round(bytes / 1000)} KB after that`)
  if (bytes > DEFERRED_BYTES_MAX[part])
    throw new Error(`${part} must not exceed ${DEFERRED_BYTES_MAX[part] / 1000} KB`)
}
// The app requires HTTPS, over which all supported browsers accept Brotli.
if (firstLoadBytes.br > FIRST_LOAD_BYTES_MAX)
  throw new Error(`the first load must not exceed ${FIRST_LOAD_BYTES_MAX / 1000} KB`)
