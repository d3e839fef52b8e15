// A text that is written is never lost, and neither is a picture: usage: promise.mjs URL PHONE PHONE PHOTO
//
// The photograph is stored on its side, and says where it was taken.
//
// The caller also answers "killed" when the node at URL is dead after the line "kill the node" on standard output, and "started" when it is
// back after the line "start the node".

import assert from 'node:assert/strict'
import { annAndBob, answer, play } from './people.mjs'

const photo = process.argv[5]

await play(async () => {
  const [ann, bob] = await annAndBob()
  // A number as people write it at home.
  await ann.find(bob.phone.replace(/^\+49(\d{3})(\d+)$/, '0$1 / $2'))
  await ann.say('one')
  await ann.ticks('one', 'Delivered')
  await bob.accept('one')
  await ann.ticks('one', 'Read')

  // The node that both are connected to dies. Ann writes, and opens the page again at once.
  console.log('kill the node')
  await answer('killed')
  await ann.say('two')
  await ann.page.reload()
  await ann.ticks('two', 'Read')
  await bob.say('three')
  await ann.sees('three')
  // Both have written, so each sees that the other one is there.
  await ann.sees('online')

  // The page is opened again during the upload.
  await ann.attach(photo, 'a cup')
  await ann.page.reload()
  await ann.ticks('a cup', 'Read')
  const [[sent], [seen]] = [await ann.pictures(1), await bob.pictures(1)]
  assert.ok(seen.bytes === sent.bytes && seen.width > seen.height)
  assert.ok(!Buffer.from(seen.bytes, 'base64').includes('Exif'))

  // Without a network, Ann writes two messages, and opens the page again.
  await ann.page.setOfflineMode(true)
  await ann.say('four')
  await ann.say('five')
  await ann.page.reload()
  await ann.sees('You are offline')
  await ann.ticks('five', 'Not sent yet')
  await ann.checkAccess()
  await ann.page.setOfflineMode(false)
  await ann.ticks('five', 'Read')

  const all = ['one', 'two', 'three', 'a cup', 'four', 'five']
  await ann.has(all)
  await bob.has(all)
  console.log('start the node')
  await answer('started')
})
