// Runs the SDK as a device in the chaos tests. chaos-tests/src/workload/sdk starts it, kills it and
// records the contents of its store.
//
// Each line on stdin is `{ text, from }`. The script sends `text`, if present, and prints one JSON
// line. The line contains the stored messages from sort key `from` onward, and reports whether the
// user was notified that the server may have lost messages.

import { existsSync } from 'node:fs'
import { createInterface } from 'node:readline'
import tls from 'node:tls'
import { getText, open, openSqlite, SYSTEM_CHAT } from 'roost-sdk-js/node'

const { path, nodes, credentials, chat } = JSON.parse(process.env.ROOST_DEVICE)

// The nodes' certificate is trusted but does not list their host addresses.
tls.checkServerIdentity = () => undefined

if (!existsSync(path)) {
  const { user, device, device_name: deviceName, key } = credentials
  const account = { user, device, deviceName, key: Buffer.from(key, 'base64') }
  const store = openSqlite(path)
  await store.write(async (tx) => tx.put('metadata', { name: 'account', value: account }))
  store.close()
}
const roost = await open(path, nodes)

for await (const line of createInterface(process.stdin)) {
  const { text, from } = JSON.parse(line)
  if (text) await roost.send(chat, text)
  const storedMessages = await roost.getMessagesFrom(chat, from, Infinity)
  // These JSON keys must match the structs in chaos-tests/src/workload/sdk/subprocess.rs.
  const messages = storedMessages.map(
    ({ sortKey, id, content, messageRef, queuePosition, status }) => ({
      sort_key: sortKey,
      id,
      text: getText(content),
      message_ref: messageRef,
      queue_position: queuePosition,
      status: status && { type: status.type, code: status.code },
    }),
  )
  const notices = await roost.getMessagesFrom(SYSTEM_CHAT, 0, Infinity)
  console.log(
    JSON.stringify({
      messages,
      has_history: (await roost.getServerHistoryMs()) > 0,
      has_loss_notice: notices.some(({ content }) => content.isRollback),
    }),
  )
}
roost.close()
