// The SDK as a device of the fault tests. chaos-tests/src/workload/sdk starts it, kills it, and records what its store shows.
//
// Each line of standard input is `{ text, from }`: it sends `text`, if there is one, and prints the stored messages from the order
// `from` on, in one line. The line also says whether the user was told that the server may have lost messages.

import { existsSync } from 'node:fs'
import { createInterface } from 'node:readline'
import tls from 'node:tls'
import { open, openSqlite, ROOST_CHAT, textOf } from 'roost-client/node'

const { path, nodes, credentials, chat } = JSON.parse(process.env.ROOST_DEVICE)

// The nodes' certificate is trusted, but it does not name the addresses of their hosts.
tls.checkServerIdentity = () => undefined

if (!existsSync(path)) {
  const { user, device, device_name: deviceName, key } = credentials
  const account = { user, device, deviceName, key: Buffer.from(key, 'base64') }
  const store = openSqlite(path)
  await store.write(async (rows) => rows.put('values', { name: 'account', value: account }))
  store.close()
}
const roost = await open(path, nodes)

for await (const line of createInterface(process.stdin)) {
  const { text, from } = JSON.parse(line)
  if (text) await roost.send(chat, text)
  const stored = await roost.messagesFrom(chat, from, Infinity)
  const messages = stored.map(({ order, id, content, place, sent }) => ({ order, id, text: textOf(content), place, sent }))
  const notices = await roost.messagesFrom(ROOST_CHAT, 0, Infinity)
  console.log(JSON.stringify({ messages, is_told_of_loss: notices.some(({ content }) => content.isLoss) }))
}
roost.close()
