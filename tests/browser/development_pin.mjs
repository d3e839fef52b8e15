// Two users sign up with the PINs that the page shows. Usage: development_pin.mjs URL PHONE PHONE

import { runTest, TestUser } from './app_driver.mjs'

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
  await bob.waitForText('Good morning')
})
