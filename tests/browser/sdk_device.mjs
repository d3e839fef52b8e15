// Lets tests/integration/process/sdk_devices call the SDK: `node sdk_device.mjs STORE NODE,...
// [CREDENTIALS]`. Each line on stdin is `[name, ...arguments]`, where the name is one of `commands`
// or a method of the SDK. It gets one line of JSON in return. `ROOST_ENCRYPTION` sets the option
// `encryption`.

import { readFile, writeFile } from 'node:fs/promises'
import { basename } from 'node:path'
import { createInterface } from 'node:readline'
import { open, openSqlite } from 'roost-sdk-js/node'

const [path, nodes, credentials] = process.argv.slice(2)
if (credentials) {
  const { user, device, device_name: deviceName, key } = JSON.parse(credentials)
  const account = { user, device, deviceName, key: Buffer.from(key, 'base64') }
  const store = openSqlite(path)
  await store.write(async (tx) => tx.put('metadata', { name: 'account', value: account }))
  store.close()
}
const encryption = { true: true, false: false }[process.env.ROOST_ENCRYPTION]
const roost = await open(path, nodes.split(','), { encryption })

const events = []
roost.subscribe((event) => events.push(event))

const find = async (chat, id) => (await roost.getMessages(chat, 1_000)).find((it) => it.id === id)

let pinRequest
const commands = {
  isConnected: () => roost.connection.type === 'online',
  account: () => roost.account,
  takeEvents: () => events.splice(0),
  requestPin: async (user) => {
    pinRequest = await roost.requestPin(user)
  },
  signUp: (...parameters) => roost.signUp(pinRequest, ...parameters),
  sendFile: async (chat, file, text) => {
    const content = new Blob([await readFile(file)], { type: 'application/zip' })
    return roost.sendFile(chat, { name: basename(file), text, content })
  },
  resend: async (chat, id) => roost.resend(await find(chat, id)),
  reply: async (chat, id, text) => roost.send(chat, text, await find(chat, id)),
  revise: async (chat, id, draft) => roost.send(chat, { ...draft, target: await find(chat, id) }),
  deleteLocally: async (chat, id) => roost.deleteLocally(await find(chat, id)),
  readFile: async (chat, id) => {
    const message = await find(chat, id)
    await roost.download(message)
    return (await roost.getFile(message))?.text()
  },
  exportFile: async (file, passphrase) =>
    writeFile(file, (await roost.exportHistory(passphrase)).stream()),
  importFile: async (file, passphrase) =>
    roost.importHistory(new Blob([await readFile(file)]), passphrase),
}

/** Replaces Rust's `None` with `undefined`. */
function withoutNulls(value) {
  if (value instanceof Object) for (const key in value) value[key] = withoutNulls(value[key])
  return value ?? undefined
}

const toJson = (_, value) =>
  value instanceof Uint8Array ? undefined : typeof value === 'bigint' ? Number(value) : value
for await (const line of createInterface(process.stdin)) {
  const [name, ...parameters] = withoutNulls(JSON.parse(line))
  const result = {}
  try {
    result.value = await (commands[name] ?? roost[name]).apply(roost, parameters)
  } catch (error) {
    result.error = String(error)
  }
  console.log(JSON.stringify(result, toJson))
}
roost.close()
