/**
 * Compares the public names of this SDK with those of the native SDK: methods and their parameters,
 * types, fields, variants, events and errors. Both are read from their formatted source.
 */

import assert from 'node:assert/strict'
import { globSync, readFileSync } from 'node:fs'
import { test } from 'node:test'

/** The names that only the native SDK has, by reason. A name also stands for its members. */
const NATIVE_ONLY = {
  'a mobile app is suspended': [
    'Roost.pause',
    'Roost.resume',
    'Roost.sync',
    'ConnectionState.paused',
  ],
  'a platform has paths instead of Blobs': [
    'Roost.saveFile',
    'Roost.exportHistory(path, passphrase)',
    'Roost.importHistory(path, passphrase)',
    'Attachment.path',
    'Attachment.mimeType',
    'FileData',
  ],
  'the command line issues credentials': ['Roost.signInWithCredentials'],
  'bindings have no free functions': ['Roost.toRoostId', 'Roost.toAppAddress'],
  'bindings use streams and cancellation': [
    'Roost.subscribe()',
    'Roost.search(query, limit, chat)',
  ],
  'the options depend on the platform': ['Options'],
  'bindings keep simple enums free of data': ['Message.rejectionCode', 'Message.rejectionReason'],
  'a message is also the stored row': ['Message.versions', 'Version'],
  'a browser does not reveal the cause': ['ConnectionState.offline.reason'],
  'a panic needs a variant': ['Error.internal'],
  '`file` would clash with its variant in C#': ['Content.file.metadata'],
}

/** The names that only this SDK has. */
const TYPESCRIPT_ONLY = {
  'each binding has its own way to close': ['Roost.close'],
  'the web uses callbacks and signals': [
    'Roost.onMessage',
    'Roost.subscribe(listener)',
    'Roost.search(query, limit, chat, signal)',
  ],
  'the web has Blobs instead of paths': [
    'Roost.exportHistory(passphrase)',
    'Roost.importHistory(file, passphrase)',
    'Attachment.content',
  ],
  'a bot returns its reply as a value': ['Draft'],
  'unions carry their data': [
    'DeliveryStatus.rejected.code',
    'DeliveryStatus.rejected.reason',
    'Content.text.text',
    'Content.file.text',
    'Content.file.file',
    'Content.custom.text',
  ],
  'the web app marks service accounts': ['Profile.hasReceivedMessage'],
}

/** Returns the source of the files that match a pattern, without comments. */
const read = (pattern: string): string =>
  globSync(pattern)
    .map((path) => readFileSync(path, 'utf8'))
    .join('\n')
    .replace(/\/\*\*.*?\*\/|\/\/[^\n]*/gs, (comment) => (/@internal/.test(comment) ? '#' : ''))

const camelCase = (name: string): string =>
  name.replace(/^.|_./g, (part, at) => (at ? part.slice(1).toUpperCase() : part.toLowerCase()))

/** Returns the capture groups of each match. */
const matches = (text: string, pattern: RegExp) =>
  [...text.matchAll(pattern)].map((match) => match.slice(1) as [string, string, string])

/** Returns the names of the members in the body of a type, except the tag. */
const fieldsOf = (body = ''): string[] =>
  matches(body.replace(/: \{.*\}/g, ':'), /(\w+)\??:(?!:)/g)
    .map(([name]) => camelCase(name))
    .filter((name) => name !== 'type')

function nativeNames(): string[] {
  const names: string[] = []
  for (const [body] of matches(read('../native/src/api/*.rs'), /^impl Roost \{(.*?)^\}/gms))
    for (const [name, parameters] of matches(body, /pub (?:async )?fn (\w+)\((.*?)\)/gs))
      names.push(`Roost.${camelCase(name)}(${fieldsOf(parameters).join(', ')})`)
  const types = read('../native/src/types/*.rs').replace(/^\s*#\[.*\]$/gm, '')
  for (const [kind, type, body] of matches(types, /^pub (struct|enum) (\w+) \{(.*?)^\}/gms)) {
    if (kind === 'struct') names.push(...fieldsOf(body).map((field) => `${type}.${field}`))
    for (const [variant, fields] of matches(body, /^ {4}([A-Z]\w*)(?: \{(.*?)\})?,/gms))
      names.push(...withFields(`${type}.${camelCase(variant)}`, fieldsOf(fields)))
  }
  // An error's `reason` is the `message` that every JavaScript error has.
  return names.filter((name) => !/^Error\.\w+\.reason$/.test(name))
}

function typeScriptNames(): string[] {
  const names: string[] = []
  const client = read('src/client.ts').replace(/#\s+.*/g, '')
  for (const [name, list] of matches(client, /^ {2}(?:static |async |get )*(\w+)\((.*?)\): /gms)) {
    const parameters = matches(list.replace(/\(.*\)/, ''), /(?:^|,)\s*(\w+)/g)
    names.push(`Roost.${name}(${parameters.join(', ')})`)
  }
  const types = read('src/core/{types,errors}.ts').replace('RoostEvent', 'Event')
  for (const [type, base, body] of matches(types, /^export interface (\w+)(.*?)\{(.*?)^\}/gms)) {
    const inherited = base.includes('MessageKey') ? ['chat', 'localId'] : literalsOf(base)
    names.push(...[...inherited, ...fieldsOf(body)].map((field) => `${type}.${field}`))
  }
  for (const [type, body] of matches(types, /^export type (\w+) =(.*?)(?=^\S|$(?!\n))/gms)) {
    const objects = matches(body, /\{\s*type: ([^;}\n]*)(.*?)\}/gs)
    for (const [tags, fields] of objects.length > 0 ? objects : [[body, ''] as const])
      for (const variant of literalsOf(tags))
        names.push(...withFields(`${type}.${variant}`, fieldsOf(fields)))
  }
  for (const [name, body] of matches(
    types,
    /^export class (\w+)Error extends RoostError(.*?)^\}/gms,
  ))
    names.push(...withFields(`Error.${camelCase(name)}`, matches(body, /readonly (\w+)/g).flat()))
  return names
}

const literalsOf = (text: string): string[] => matches(text, /'(\w+)'/g).flat()

const withFields = (name: string, fields: string[]): string[] => [
  name,
  ...fields.map((field) => `${name}.${field}`),
]

/** Checks that `names` has nothing beyond `others` and the exceptions, which must all be needed. */
function compare(names: string[], others: string[], reasons: Record<string, string[]>): void {
  const exceptions = Object.values(reasons).flat()
  const covers = (exception: string, name: string) =>
    [`${exception}.`, `${exception}(`].some((prefix) => `${name}.`.startsWith(prefix))
  const extra = names.filter((name) => !others.includes(name))
  assert.deepEqual(
    {
      missing: extra.filter((name) => !exceptions.some((it) => covers(it, name))),
      obsolete: exceptions.filter((it) => !extra.some((name) => covers(it, name))),
    },
    { missing: [], obsolete: [] },
  )
}

test('the TypeScript SDK has everything that the native SDK has', () =>
  compare(nativeNames(), typeScriptNames(), NATIVE_ONLY))

test('the native SDK has everything that the TypeScript SDK has', () =>
  compare(typeScriptNames(), nativeNames(), TYPESCRIPT_ONLY))
