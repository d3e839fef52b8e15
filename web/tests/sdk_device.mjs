// Lets chaos-tests/tests/process/sdk_devices.rs call the SDK: `node sdk_device.mjs STORE NODE
// CREDENTIALS`. Each line on stdin is `[method, ...arguments]`, and gets one line of JSON in return.

import { createInterface } from 'node:readline'
import { open, openSqlite } from 'roost-client/node'

const [path, node, credentials] = process.argv.slice(2)
const { user, device, device_name: deviceName, key } = JSON.parse(credentials)
const account = { user, device, deviceName, key: Buffer.from(key, 'base64') }
const store = openSqlite(path)
await store.write(async (tx) => tx.put('metadata', { name: 'account', value: account }))
store.close()
const roost = await open(path, [node])

const withoutBytes = (_, value) => (value instanceof Uint8Array ? undefined : value)
for await (const line of createInterface(process.stdin)) {
  const [method, ...parameters] = JSON.parse(line)
  const result = await roost[method](...parameters).then(
    (value) => ({ value }),
    (error) => ({ error: String(error) }),
  )
  console.log(JSON.stringify(result, withoutBytes))
}
roost.close()
