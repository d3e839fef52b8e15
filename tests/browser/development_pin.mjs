// Two users sign up with the PINs that the page shows, and call each other without a relay.
// Usage: development_pin.mjs URL PHONE PHONE

import { runTest, TestUser } from './app_driver.mjs'
import { expectMedia, prepare, pressInCall } from './call_driver.mjs'

const [, , url, annPhone, bobPhone] = process.argv

async function signUp(name, phone) {
  const user = await TestUser.launch(name, phone, url)
  await user.signUp(name, async () => {
    await user.waitForText('Your PIN is')
    if (process.env.SCREENSHOT_DIR) await user.review('development-pin')
    // The field is already filled in, so there is nothing to type.
    return ''
  })
  return user
}

await runTest(async () => {
  const ann = await signUp('Ann', annPhone)
  const bob = await signUp('Bob', bobPhone)
  await ann.startChat(bob.phone)
  await ann.sendText('Good morning')
  await bob.accept('Good morning')
  for (const user of [ann, bob]) await prepare(user)
  await ann.press('Voice call')
  await pressInCall(bob, 'Accept')
  await expectMedia([ann, bob], ['energy'])
})
