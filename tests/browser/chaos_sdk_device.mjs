// Runs the SDK as a device in the chaos tests. chaos-tests/src/workload/sdk starts it, kills it and
// records the contents of its store.
//
// Each line on stdin is `{ text, from }`. The script sends `text`, if present, and prints one JSON
// line. The line contains the stored messages from local id `from` onward, and reports whether the
// user was notified that the server may have lost messages.

import { existsSync } from 'node:fs'
import { createInterface } from 'node:readline'
import tls from 'node:tls'
import { open, openSqlite, SYSTEM_CHAT } from 'roost-sdk-js/node'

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
  const storedMessages = (await roost.getMessages(chat, Infinity))
    .filter(({ localId }) => localId >= from)
    .sort((a, b) => a.localId - b.localId)
  // These JSON keys must match the structs in chaos-tests/src/workload/sdk/subprocess.rs.
  const messages = storedMessages.map(
    ({ localId, id, text, messageRef, queuePosition, status }) => ({
      local_id: localId,
      id,
      text,
      message_ref: messageRef,
      queue_position: queuePosition,
      status: status && { type: status.type, code: status.code },
    }),
  )
  const notices = await roost.getMessages(SYSTEM_CHAT, Infinity)
  console.log(
    JSON.stringify({
      messages,
      has_history: roost.account.serverHistoryMs > 0,
      has_loss_notice: notices.some(({ content }) => content.isRollback),
    }),
  )
}
roost.close()
