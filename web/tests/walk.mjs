// Takes the pictures of docs/CHAT.md and the README: PICTURES=DIRECTORY node web/tests/walk.mjs URL PHOTO
//
// The cluster at URL must be new.

import { PHONE, Person, play } from './people.mjs'

const [, , url, photo] = process.argv

const SCREENS = { desk: { width: 1100, height: 720, deviceScaleFactor: 1.5 }, phone: { ...PHONE, height: 680, deviceScaleFactor: 2 } }

async function shoot(person, file) {
  // Most people's system font looks more like Inter than like the one of a server.
  await person.page.addStyleTag({ content: ':root { --font: Inter, system-ui, sans-serif !important; caret-color: transparent }' })
  await person.page.mouse.move(0, 0)
  await person.picture(file)
}

async function join(name, number, screen) {
  const person = await Person.arrive(name, `+49151000000${number}`, url, screen)
  if (screen === SCREENS.phone) await shoot(person, 'chat-start')
  await person.signUp()
  await person.introduce(name)
  return person
}

await play(async () => {
  const noor = await join('Noor Kaya', 12, SCREENS.desk)
  const jonas = await join('Jonas Adeyemi', 22, SCREENS.phone)
  const sana = await join('Sana Mirza', 23)
  const shirin = await join('شيرين حداد', 25)
  const theodora = await join('Dr. Theodora Papadopoulou-Vandenberghe', 13)
  for (const [person, text] of [[theodora, 'Does Thursday at ten work?'], [shirin, 'شكراً، وصلت الصور كلها'], [jonas, 'Is the ladder still with you?']]) {
    await person.find(noor.phone)
    await person.say(text)
    await noor.accept(text)
    await person.ticks(text, 'Read')
    if (person !== shirin) await noor.say(person === jonas ? 'Yes, in the shed' : 'Thursday at ten works for me')
    if (person !== jonas) await person.page.close()
  }

  await noor.find(sana.phone)
  await noor.say('Are you up on the mountain already?')
  await sana.accept('Are you up')
  await sana.attach(photo, 'Not before breakfast')
  await sana.ticks('Not before breakfast', 'Read')
  await sana.say('No signal up there. Back on Friday!')
  await noor.sees('Back on Friday')
  await noor.choose('Not before breakfast', '❤️')
  await noor.choose('No signal', 'Reply')
  await noor.say('Enjoy the snow')
  await noor.ticks('Enjoy the snow', 'Read')
  await sana.page.close()

  await noor.press('New chat')
  await noor.press('New group')
  await noor.fill('Name of the group', 'Kitchen table')
  for (const name of ['Jonas', 'Sana']) await noor.page.locator(`.row ::-p-text(${name})`).click()
  await noor.press('Create a group of 3')
  await noor.sees('Jonas, Sana, you')
  await noor.say('Dinner at seven on Saturday. Who brings what?')
  await jonas.press('Back to chats')
  await jonas.open('Kitchen table')
  await jonas.choose('Dinner at seven', '👍')
  await jonas.say('Bread, and two benches')
  await jonas.say('And the potato salad. The real one')
  await noor.sees('The real one')
  await noor.say('You are a hero')
  await jonas.sees('You are a hero')
  await noor.choose('Dinner at seven', 'Who has it')
  await noor.sees('Waiting for')
  await noor.page.setViewport({ ...SCREENS.desk, width: 1280, height: 600 })
  await noor.prefers('dark')
  await shoot(noor, 'chat-group')
  await noor.prefers('light')
  await noor.page.setViewport(SCREENS.desk)
  await noor.press('Back')
  await jonas.choose('Bread, and two')
  await shoot(jonas, 'chat-menu')
  await jonas.page.keyboard.press('Escape')

  await noor.open('Sana Mirza')
  await noor.sees('Back on Friday')
  await noor.say('We ate your piece of the cake. It was very good')
  await jonas.say('Shall I bring the ladder, too?')
  await noor.sees('Shall I bring')
  await noor.sees('Safe here until Sana is back')
  await shoot(noor, 'chat')

  await jonas.page.setOfflineMode(true)
  await jonas.page.reload()
  await jonas.say('In the tunnel now')
  await jonas.sees('You are offline')
  await jonas.page.waitForSelector('.bubble.waits')
  await shoot(jonas, 'chat-offline')
  await jonas.page.setOfflineMode(false)
  await jonas.press('Back to chats')
  await jonas.until(() => !document.querySelector('.note, .tick.clock'))
  for (const words of ['Settings and account', 'Devices', 'Link a device']) await jonas.press(words)
  await jonas.page.waitForSelector('.qr-code path')
  await shoot(jonas, 'chat-link')

  await noor.page.setViewport(SCREENS.phone)
  await noor.press('Back to chats')
  await noor.sees('Theodora')
  await shoot(noor, 'chat-list')
})
