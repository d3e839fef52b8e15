// Two people talk with Converse.js in two windows of a browser, first with each other and then in a group. They send each other photographs.
//
// usage: two_people.mjs URL PHONE/PASSWORD PHONE/PASSWORD PHOTO [DIRECTORY for screenshots]
//
// The caller answers on standard input: "group" after the line "make a group" on standard output, once both people are members of one and
// somebody has sent a photograph there and asked for cake; and "restarted" after the line "restart the node", once both are connected again.

import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import path from 'node:path';

// The packages lie in another directory than this file.
const require = createRequire(path.join(process.env.ROOST_MODULES, 'package.json'));
const puppeteer = require('puppeteer-core');

const [url, annsLogin, bobsLogin, photo, screenshots] = process.argv.slice(2);
const [ann, bob] = [annsLogin, bobsLogin].map((login) => login.split('/')[0]);
const PATIENCE = { timeout: 30_000 };

const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
async function answer(begin) {
  for (;;) {
    const { value, done } = await answers.next();
    if (done) throw new Error(`no answer "${begin}"`);
    if (value.startsWith(begin)) return value.slice(begin.length).trim();
  }
}

const browser = await puppeteer.launch({
  executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
  args: ['--no-sandbox', '--lang=en'],
  defaultViewport: { width: 900, height: 560 },
});

async function logIn(login) {
  const window = await (await browser.createBrowserContext()).newPage();
  window.setDefaultTimeout(PATIENCE.timeout);
  window.on('pageerror', (error) => console.log(`${login.split('/')[0]}: ${error}`));
  await window.goto(`${url}/#${encodeURIComponent(login)}`);
  await window.waitForSelector('converse-new-chat-modal input[name="jid"]', { visible: true });
  return window;
}

const shows = (window, text) =>
  window.waitForFunction(
    (text) => [...document.querySelectorAll('.chat-msg__text')].some((shown) => shown.textContent.includes(text)),
    PATIENCE,
    text,
  );

async function say(window, text) {
  await window.type('textarea.chat-textarea', text);
  await window.keyboard.press('Enter');
}

// Sends the photograph in the open chat.
async function sendPhoto(window) {
  const input = await window.waitForSelector('input.fileupload', PATIENCE);
  await input.uploadFile(photo);
}

// Waits until the open chat shows this number of photographs.
const showsPhotos = (window, count) =>
  window.waitForFunction(
    (count) => {
      const images = [...document.querySelectorAll('img.chat-image')];
      return images.filter((image) => image.naturalWidth > 100 && image.checkVisibility()).length === count;
    },
    PATIENCE,
    count,
  );

// Waits until no notification covers the chat, if screenshots are taken.
async function quiet(window) {
  if (screenshots) await window.waitForFunction(() => !document.querySelector('converse-toast'), PATIENCE);
}

async function screenshot(window, name) {
  if (screenshots) await window.screenshot({ path: path.join(screenshots, `${name}.png`) });
}

process.on('uncaughtException', async (error) => {
  console.error(error);
  try {
    for (const [number, window] of (await browser.pages()).entries()) await screenshot(window, `failed-${number}`);
  } finally {
    process.exit(1);
  }
});

const named = (window, name) =>
  window.waitForFunction(
    (name) => document.querySelector('.chat-head')?.textContent.includes(name),
    PATIENCE,
    name,
  );

const [anns, bobs] = [await logIn(annsLogin), await logIn(bobsLogin)];
await anns.type('converse-new-chat-modal input[name="jid"]', bob);
await anns.keyboard.press('Enter');
await anns.waitForSelector('textarea.chat-textarea', { visible: true });
await say(anns, 'Good morning! Is this thing on?');
await shows(bobs, 'Good morning!');
await anns.waitForSelector('.chat-msg__receipt', PATIENCE);
await say(bobs, 'It is. Nothing gets lost here.');
await shows(anns, 'Nothing gets lost');
await named(anns, 'Bob');
await named(bobs, 'Ann');
// Finds and clicks in one step, because Converse may replace the button at any time.
function press(window, button) {
  const click = (button) => [document.querySelector(button)].some((found) => found && (found.click(), true));
  return window.waitForFunction(click, { ...PATIENCE, polling: 100 }, button);
}
async function submitDialog(window) {
  await press(window, '.modal.show .converse-form [type="submit"]');
  // A dialog that is submitted while it fades in stays open, and would take the keyboard's input.
  const close = () => {
    document.querySelector('.modal.show [data-bs-dismiss="modal"], .modal.show .btn-secondary')?.click();
    return !document.querySelector('.modal.show, .modal-backdrop');
  };
  await window.waitForFunction(close, { ...PATIENCE, polling: 100 });
}
const seesOnline = (window, phone) =>
  window.waitForSelector(`.open-chat[data-jid^="${phone}@"] .contact-name--online`, PATIENCE);
// They add each other as contacts. Both dialogs open first, because Ann's request removes Bob's button.
for (const window of [anns, bobs]) await press(window, 'converse-contact-approval-alert .btn-success');
for (const window of [anns, bobs]) await submitDialog(window);
await seesOnline(anns, bob);
await seesOnline(bobs, ann);
await sendPhoto(anns);
await showsPhotos(anns, 1);
await showsPhotos(bobs, 1);
await say(bobs, 'I want one, too.');
await shows(anns, 'I want one');
await quiet(bobs);
await screenshot(bobs, 'chat');
console.log('they talk');

console.log('make a group');
await answer('group');
for (const window of [anns, bobs]) {
  await window.waitForSelector('.open-room', PATIENCE);
  await window.$eval('.open-room', (room) => room.click());
  await shows(window, 'cake');
  await showsPhotos(window, 1);
}
await anns.waitForSelector('converse-muc textarea.chat-textarea', { visible: true });
await say(anns, 'I do, with plums.');
await shows(bobs, 'with plums');
await shows(anns, 'with plums');
await quiet(bobs);
await screenshot(bobs, 'group');
await sendPhoto(anns);
await showsPhotos(bobs, 2);
for (const [window, phone] of [[anns, bob], [bobs, ann]]) {
  await window.$eval(`.open-chat[data-jid^="${phone}@"]`, (chat) => chat.click());
}

// Converse.js stores messages a moment after it has shown them.
await bobs.waitForFunction(() => Object.values(sessionStorage).some((value) => value.includes('Good morning!')), PATIENCE);
await bobs.reload();
await shows(bobs, 'Good morning!');
console.log('restart the node');
await answer('restarted');
await say(anns, 'Still there?');
await shows(bobs, 'Still there?');
console.log('they still talk');
await browser.close();
// The caller keeps standard input open.
process.exit(0);
