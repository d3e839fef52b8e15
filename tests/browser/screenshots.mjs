// Takes the screenshots for docs/build/web-app.md and the README.
// Usage: SCREENSHOT_DIR=docs/images node tests/browser/screenshots.mjs URL PHOTO
//
// URL is a node of `roost dev --fresh`. Set ROOST_MODULES to tmp/javascript in the target
// directory, where the browser tests install Puppeteer. Install the Inter and Noto Color Emoji
// fonts first, and compress the results with pngquant.

import { PHONE, runTest, TestUser } from './app_driver.mjs'
import { prepare, pressInCall, waitForCall, waitForNoCall } from './call_driver.mjs'

const [, , url, photo] = process.argv

const SCREENS = {
  desktop: { width: 1100, height: 720, deviceScaleFactor: 1.5 },
  phone: { ...PHONE, height: 680, deviceScaleFactor: 2 },
}

async function takeScreenshot(user, file) {
  // Inter is closer to most users' system font than a server's default font is.
  await user.page.addStyleTag({
    content: ':root { --font: Inter, system-ui, sans-serif !important; caret-color: transparent }',
  })
  await user.page.mouse.move(0, 0)
  await user.screenshot(file)
}

async function createUser(name, number, screen) {
  const user = await TestUser.launch(name, `+49151000000${number}`, url, screen)
  if (screen === SCREENS.phone) await takeScreenshot(user, 'chat-start')
  await user.page.evaluate(() => localStorage.setItem('roost:notifications-offered', Date.now()))
  await user.signUp(undefined, () => user.waitForText('Your PIN is').then(() => ''))
  await user.setName(name)
  return user
}

await runTest(async () => {
  const noor = await createUser('Noor Kaya', 12, SCREENS.desktop)
  const jonas = await createUser('Jonas Adeyemi', 22, SCREENS.phone)
  const sana = await createUser('Sana Mirza', 23)
  const shirin = await createUser('شيرين حداد', 25)
  const theodora = await createUser('Dr. Theodora Papadopoulou-Vandenberghe', 13)
  for (const [user, text] of [
    [theodora, 'Does Thursday at ten work?'],
    [shirin, 'شكراً، وصلت الصور كلها'],
    [jonas, 'Is the ladder still with you?'],
  ]) {
    await user.startChat(noor.phone)
    await user.sendText(text)
    await noor.accept(text)
    await user.waitForStatus(text, 'Read')
    if (user !== shirin)
      await noor.sendText(user === jonas ? 'Yes, in the shed' : 'Thursday at ten works for me')
    if (user !== jonas) await user.page.close()
  }

  await noor.startChat(sana.phone)
  await noor.sendText('Are you up on the mountain already?')
  await sana.accept('Are you up')
  await sana.attach(photo, 'Not before breakfast')
  await sana.waitForStatus('Not before breakfast', 'Read')
  await sana.sendText('No signal up there. Back on Friday!')
  await noor.waitForText('Back on Friday')
  await noor.selectFromMenu('Not before breakfast', '❤️')
  await noor.selectFromMenu('No signal', 'Reply')
  await noor.sendText('Enjoy the snow')
  await noor.waitForStatus('Enjoy the snow', 'Read')
  await sana.page.close()

  await noor.press('New chat')
  await noor.press('New group')
  await noor.fill('Group name', 'Kitchen table')
  for (const name of ['Jonas', 'Sana']) await noor.page.locator(`.row ::-p-text(${name})`).click()
  await noor.press('Create a group of 3')
  await noor.waitForText('Jonas, Sana, you')
  await noor.waitForText('You added')
  await noor.sendText('Dinner at seven on Saturday. Who brings what?')
  await jonas.press('Back to chats')
  await jonas.openChat('Kitchen table')
  await jonas.selectFromMenu('Dinner at seven', '👍')
  await jonas.sendText('Bread, and two benches')
  await jonas.sendText('And the potato salad. The real one')
  await noor.waitForText('The real one')
  await noor.sendText('You are a hero')
  await jonas.waitForText('You are a hero')
  await noor.selectFromMenu('Dinner at seven', 'Message info')
  await noor.waitForText('Not delivered yet')
  await noor.page.setViewport({ ...SCREENS.desktop, width: 1280, height: 600 })
  await noor.setColorScheme('dark')
  await takeScreenshot(noor, 'chat-group')
  await noor.setColorScheme('light')
  await noor.page.setViewport(SCREENS.desktop)
  await noor.press('Back')
  await jonas.selectFromMenu('Bread, and two')
  await takeScreenshot(jonas, 'chat-menu')
  await jonas.page.keyboard.press('Escape')

  await noor.openChat('Sana Mirza')
  await noor.waitForText('Back on Friday')
  await noor.sendText('We ate your piece of the cake. It was very good')
  await jonas.sendText('Shall I bring the ladder, too?')
  await noor.waitForText('Shall I bring')
  await noor.waitForText('Will be delivered when Sana is back online')
  await takeScreenshot(noor, 'chat')

  await jonas.page.setOfflineMode(true)
  await jonas.page.reload()
  await jonas.sendText('In the tunnel now')
  await jonas.sendText('See you at seven')
  await jonas.waitForText('You are offline')
  await jonas.page.waitForSelector('.bubble.pending')
  await takeScreenshot(jonas, 'chat-offline')
  await jonas.page.setOfflineMode(false)
  await jonas.press('Back to chats')
  await jonas.until(() => !document.querySelector('.banner, .tick.clock'))
  for (const label of ['Settings and account', 'Devices', 'Link a device']) await jonas.press(label)
  await jonas.page.waitForSelector('.qr-code path')
  await takeScreenshot(jonas, 'chat-link')

  await noor.page.setViewport(SCREENS.phone)
  await noor.press('Back to chats')
  await noor.waitForText('Theodora')
  await takeScreenshot(noor, 'chat-list')

  await jonas.page.goto(url)
  await jonas.openChat('Noor Kaya')
  await noor.openChat('Jonas Adeyemi')
  for (const user of [noor, jonas]) await prepare(user)
  await jonas.press('Video call')
  await waitForCall(noor, 'Incoming video call')
  await takeScreenshot(noor, 'chat-ringing')
  await pressInCall(jonas, 'End call')
  await waitForNoCall(noor)
  await noor.press('Voice call')
  await pressInCall(jonas, 'Accept')
  await pressInCall(noor, 'Show chats')
  await waitForCall(noor, '0:07')
  await takeScreenshot(noor, 'chat-call')
  await pressInCall(noor, 'End call')
  await waitForNoCall(noor)

  await noor.page.goto(`${url}/#verify/${jonas.phone}`)
  await noor.press('Mark as verified')
  await noor.waitForText('Verified on this device')
  await takeScreenshot(noor, 'chat-safety-number')
  await noor.press('Back')
  await jonas.page.goto(url)
  await TestUser.link(jonas, url)
  await noor.sendText('The code for the shed is 4711')
  await noor.waitForText('Messages wait until you accept it')
  await takeScreenshot(noor, 'chat-encrypted')
})
