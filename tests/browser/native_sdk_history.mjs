// Links a device, takes over the native SDK's chats, checks them, and hands them back: in ARCHIVE,
// or else in a transfer whose digits it prints.
//
//     node native_sdk_history.mjs URL STORE ANN BOB CODE SECRET [ARCHIVE PASSPHRASE]

import assert from 'node:assert/strict'
import { readFileSync, writeFileSync } from 'node:fs'
import { setTimeout } from 'node:timers/promises'
import { getText, open } from 'roost-sdk-js/node'

const [, , url, store, ann, bob, code, secret, archive, passphrase] = process.argv
const roost = await open(store, [url])
await roost.linkDevice(ann, code, 'web')

async function waitForTransfer(role, state) {
  for (let attempt = 0; attempt < 1200; attempt++) {
    const transfers = await roost.getHistoryTransfers()
    const transfer = transfers.find(
      (each) => each.isSender === (role === 'sender') && each.state === state,
    )
    if (transfer) return transfer
    await setTimeout(50)
  }
  assert.fail(`the ${role} did not reach the state ${state}`)
}

if (archive) await roost.importHistory(new Blob([readFileSync(archive)]), passphrase)
else await roost.requestHistory(secret).then(() => waitForTransfer('receiver', 'done'))

const messages = await roost.getMessages(bob, 10)
assert.deepEqual(
  messages.map(({ content }) => getText(content)),
  ['edited', '', 'reply', 'file', 'last'],
)
assert.deepEqual([messages[0].reactions, messages[2].reply.text], [{ [bob]: '👍' }, 'edited'])

if (archive) writeFileSync(archive, await (await roost.exportHistory(passphrase)).bytes())
else {
  await roost.approveHistory((await waitForTransfer('sender', 'requested')).id)
  const { id, digits } = await waitForTransfer('sender', 'verifying')
  console.log(digits)
  await roost.confirmHistory(id)
  await waitForTransfer('sender', 'done')
}
roost.close()
