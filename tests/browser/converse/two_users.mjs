// Two users chat with Converse.js in two browser windows, first directly and then in a group, and
// exchange photos.
//
// Usage: two_users.mjs URL PHONE/PASSWORD PHONE/PASSWORD PHOTO [SCREENSHOT_DIRECTORY]
//
// The script coordinates with its caller over stdout and stdin. When it prints "make a group", the
// caller replies "group" once both users are in a group where a third member has sent a photo and
// asked about cake. When it prints "restart the node", the caller replies "restarted" once both
// users have reconnected.

import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import path from 'node:path';

// The packages are installed in a different directory.
const require = createRequire(path.join(process.env.ROOST_MODULES, 'package.json'));
const puppeteer = require('puppeteer-core');

const [url, annLogin, bobLogin, photo, screenshotDirectory] = process.argv.slice(2);
const [ann, bob] = [annLogin, bobLogin].map((login) => login.split('/')[0]);
const WAIT_OPTIONS = { timeout: 30_000 };

const stdinLines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
async function readResponse(prefix) {
  for (;;) {
    const { value, done } = await stdinLines.next();
    if (done) throw new Error(`stdin closed before "${prefix}"`);
    if (value.startsWith(prefix)) return value.slice(prefix.length).trim();
  }
}

const browser = await puppeteer.launch({
  executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
  args: ['--no-sandbox', '--lang=en'],
  defaultViewport: { width: 900, height: 560 },
});

async function signInWithToken(login) {
  const page = await (await browser.createBrowserContext()).newPage();
  page.setDefaultTimeout(WAIT_OPTIONS.timeout);
  page.on('pageerror', (error) => console.log(`${login.split('/')[0]}: ${error}`));
  await page.goto(`${url}/#${encodeURIComponent(login)}`);
  await page.waitForSelector('converse-new-chat-modal input[name="jid"]', { visible: true });
  return page;
}

const waitForText = (page, text) =>
  page.waitForFunction(
    (text) =>
      [...document.querySelectorAll('.chat-msg__text')].some((element) =>
        element.textContent.includes(text),
      ),
    WAIT_OPTIONS,
    text,
  );

async function sendText(page, text) {
  await page.type('textarea.chat-textarea', text);
  await page.keyboard.press('Enter');
}

// Sends the photo in the open chat.
async function sendPhoto(page) {
  const input = await page.waitForSelector('input.fileupload', WAIT_OPTIONS);
  await input.uploadFile(photo);
}

// Waits until the open chat shows `count` photos.
const waitForPhotos = (page, count) =>
  page.waitForFunction(
    (count) => {
      const images = [...document.querySelectorAll('img.chat-image')];
      return (
        images.filter((image) => image.naturalWidth > 100 && image.checkVisibility()).length ===
        count
      );
    },
    WAIT_OPTIONS,
    count,
  );

// When taking screenshots, waits until no toast covers the chat.
async function waitForToasts(page) {
  if (screenshotDirectory)
    await page.waitForFunction(() => !document.querySelector('converse-toast'), WAIT_OPTIONS);
}

async function screenshot(page, name) {
  if (screenshotDirectory)
    await page.screenshot({ path: path.join(screenshotDirectory, `${name}.png`) });
}

process.on('uncaughtException', async (error) => {
  console.error(error);
  try {
    for (const [number, page] of (await browser.pages()).entries())
      await screenshot(page, `failed-${number}`);
  } finally {
    process.exit(1);
  }
});

const waitForChatTitle = (page, name) =>
  page.waitForFunction(
    (name) => document.querySelector('.chat-head')?.textContent.includes(name),
    WAIT_OPTIONS,
    name,
  );

const [annPage, bobPage] = [await signInWithToken(annLogin), await signInWithToken(bobLogin)];
await annPage.type('converse-new-chat-modal input[name="jid"]', bob);
await annPage.keyboard.press('Enter');
await annPage.waitForSelector('textarea.chat-textarea', { visible: true });
await sendText(annPage, 'Good morning! Is this thing on?');
await waitForText(bobPage, 'Good morning!');
await annPage.waitForSelector('.chat-msg__receipt', WAIT_OPTIONS);
await sendText(bobPage, 'It is. Nothing gets lost here.');
await waitForText(annPage, 'Nothing gets lost');
await waitForChatTitle(annPage, 'Bob');
await waitForChatTitle(bobPage, 'Ann');
// Finds and clicks a button in one step, because Converse may replace it at any time.
function press(page, button) {
  const click = (button) =>
    [document.querySelector(button)].some((found) => found && (found.click(), true));
  return page.waitForFunction(click, { ...WAIT_OPTIONS, polling: 100 }, button);
}
async function submitDialog(page) {
  await press(page, '.modal.show .converse-form [type="submit"]');
  // A dialog submitted while fading in stays open and captures keyboard input, so close it.
  const close = () => {
    document
      .querySelector('.modal.show [data-bs-dismiss="modal"], .modal.show .btn-secondary')
      ?.click();
    return !document.querySelector('.modal.show, .modal-backdrop');
  };
  await page.waitForFunction(close, { ...WAIT_OPTIONS, polling: 100 });
}
const waitForOnline = (page, phone) =>
  page.waitForSelector(`.open-chat[data-jid^="${phone}@"] .contact-name--online`, WAIT_OPTIONS);
// The users add each other as contacts. Open both dialogs before submitting either, because Ann's
// request makes Bob's button disappear.
for (const page of [annPage, bobPage])
  await press(page, 'converse-contact-approval-alert .btn-success');
// Complete one subscription at a time. Converse ignores a request that arrives after it has added
// the contact but before it has recorded its own request.
await submitDialog(annPage);
await waitForOnline(annPage, bob);
await submitDialog(bobPage);
await waitForOnline(bobPage, ann);
await sendPhoto(annPage);
await waitForPhotos(annPage, 1);
await waitForPhotos(bobPage, 1);
await sendText(bobPage, 'I want one, too.');
await waitForText(annPage, 'I want one');
await waitForToasts(bobPage);
await screenshot(bobPage, 'chat');
console.log('they talk');

console.log('make a group');
await readResponse('group');
for (const page of [annPage, bobPage]) {
  await page.waitForSelector('.open-room', WAIT_OPTIONS);
  await page.$eval('.open-room', (room) => room.click());
  await waitForText(page, 'cake');
  await waitForPhotos(page, 1);
}
await annPage.waitForSelector('converse-muc textarea.chat-textarea', { visible: true });
await sendText(annPage, 'I do, with plums.');
await waitForText(bobPage, 'with plums');
await waitForText(annPage, 'with plums');
await waitForToasts(bobPage);
await screenshot(bobPage, 'group');
await sendPhoto(annPage);
await waitForPhotos(bobPage, 2);
for (const [page, phone] of [
  [annPage, bob],
  [bobPage, ann],
]) {
  await page.$eval(`.open-chat[data-jid^="${phone}@"]`, (chat) => chat.click());
}

// Converse.js stores messages shortly after displaying them.
await bobPage.waitForFunction(
  () => Object.values(sessionStorage).some((value) => value.includes('Good morning!')),
  WAIT_OPTIONS,
);
await bobPage.reload();
await waitForText(bobPage, 'Good morning!');
console.log('restart the node');
await readResponse('restarted');
await sendText(annPage, 'Still there?');
await waitForText(bobPage, 'Still there?');
console.log('they still talk');
await browser.close();
// The caller keeps stdin open.
process.exit(0);
