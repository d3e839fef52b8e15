// Drives the operator console of `roost dev`, and that of its first node.
// Usage: console.mjs DEV-LINK NODE-LINK WEB-URL

import assert from 'node:assert/strict'
import { request } from 'node:http'
import { runTest, TestUser } from './app_driver.mjs'
import { statusResponse } from './simulated_cluster.mjs'

const [, , devLink, nodeLink, webUrl] = process.argv
const [, token] = devLink.split('#token=')
const authorization = `Bearer ${token}`
const ACCOUNT = 'sample-recipient-1'

/** Sends a request with any headers, which `fetch` does not allow. A POST has an empty message. */
function send(link, line, headers = {}) {
  const [method, path] = line.split(' ')
  const options = { method, headers: { 'content-type': 'application/grpc-web', ...headers } }
  return new Promise((resolve, reject) =>
    request(new URL(path, link), options, (response) => resolve(response.resume()))
      .on('error', reject)
      .end(method === 'POST' ? Buffer.alloc(5) : undefined),
  )
}

async function checkOtherSitesAreRejected() {
  const status = 'POST /roost.admin.v1.Admin/Status'
  const devCalls = ['GET /dev', 'POST /dev/nodes/1/stop', 'POST /dev/traffic/start']
  const expect = async (expected, ...args) => {
    const { statusCode, headers } = await send(...args)
    assert.equal(headers['grpc-status'] ?? statusCode, expected, args[1])
    assert.match(headers['content-security-policy'], /frame-ancestors 'none'/)
    assert.equal(headers['access-control-allow-origin'], undefined)
  }
  for (const link of [devLink, nodeLink]) {
    await expect(200, link, status, { authorization })
    await expect(405, link, 'POST /roost.admin.v1.Admin/ExportAccount', { authorization })
    const rebound = { host: 'evil.example', origin: 'http://evil.example' }
    for (const line of ['GET /', status, status.replace('POST', 'OPTIONS'), ...devCalls])
      for (const headers of [rebound, { host: rebound.host }, { origin: rebound.origin }])
        await expect(403, link, line, { authorization, ...headers })
  }
  for (const headers of [{}, { authorization: `Bearer ${'A'.repeat(43)}` }]) {
    await expect('16', nodeLink, status, headers)
    for (const line of [status, ...devCalls]) await expect(401, devLink, line, headers)
  }
  await expect(404, nodeLink, 'GET /dev', { authorization })
  await expect(405, nodeLink, 'POST /dev/nodes/1/stop', { authorization })
  assert.equal((await send(webUrl, 'GET /operator-console/main.js')).statusCode, 404)
}

async function confirm(user, verb, subject) {
  await user.page.bringToFront()
  await user.press(`${verb} ${subject}`)
  await user.waitForText(`${verb} ${subject}?`)
  await user.press(verb)
}

const waitFor = (user, selector, pattern) =>
  user.until(
    (selector, pattern) => new RegExp(pattern).test(document.querySelector(selector)?.textContent),
    selector,
    pattern,
  )
const read = (user, selector) => user.page.$eval(selector, (element) => element.textContent)

async function waitForMoreMessages(user) {
  const before = Number((await read(user, '.received dd')).replace(',', ''))
  const selector = '.received dd'
  await user.until(
    (selector, before) =>
      document.querySelector(selector).textContent.replace(',', '') > before + 12,
    selector,
    before,
  )
}

await runTest(async () => {
  await checkOtherSitesAreRejected()

  const dev = await TestUser.launch('dev', '', devLink)
  await waitFor(dev, '.verdict h2', 'Healthy')
  assert.equal(await dev.page.evaluate(() => location.hash), '')
  await dev.press('Start sample traffic')
  await waitForMoreMessages(dev)

  const node = await TestUser.launch('node', '', new URL('/#token=wrong', nodeLink).href)
  await node.waitForText('The token is wrong')
  await node.fill('Admin token', token)
  await node.press('Open the console')
  await waitFor(node, '.verdict h2', 'Healthy')
  await confirm(node, 'Drain', 'node-2')
  await node.waitForText('It can be stopped.')
  await confirm(node, 'Resume', 'node-2')
  await node.page.waitForSelector('[aria-label="Drain node-2"]')

  await confirm(dev, 'Kill', 'node-1')
  await waitFor(dev, '.verdict h2', 'Degraded')
  await waitFor(dev, '.problems .message', 'node-1')
  await waitFor(dev, '.nodes tbody tr', 'node-1.*Unreachable')
  await waitFor(dev, '.nodes tbody tr:last-child', 'node-3.*Do not stop it')
  await dev.until(() => document.querySelectorAll('.cell.leader').length === 5)
  await dev.page.click('.problems summary')
  await waitFor(dev, '.problems [open] h3', 'Runbook: RoostNode')
  await dev.review('console-killed')
  await node.waitForText('This console’s node, node-1, is unreachable.')
  assert.equal(await read(node, '.verdict h2'), 'Unknown')

  await waitForMoreMessages(dev)
  await confirm(dev, 'Restart', 'node-1')
  await dev.press('Stop sample traffic')
  await dev.until(() => {
    const [accepted, received] = document.querySelectorAll('.dev dd')
    return accepted.textContent === received.textContent
  })
  assert.equal(await read(dev, '.lost dd'), '0')
  await waitFor(node, '.verdict h2', 'Healthy')

  await node.press('Account')
  await node.fill('Phone number, user:ID or service account', ACCOUNT)
  await node.press('Look up')
  await waitFor(node, '.account tbody', 'phone')
  await confirm(node, 'Suspend', ACCOUNT)
  await node.waitForText('Suspended')
  await node.review('console-account')
  await confirm(node, 'Sign out', ACCOUNT)
  await node.waitForText('No device is signed in.')

  await node.page.setRequestInterception(true)
  node.page.on('request', (it) =>
    it.url().endsWith('/Status') ? it.respond(statusResponse()) : it.continue(),
  )
  await node.press('Cluster')
  await waitFor(node, '.nodes tbody tr', 'roost-17.*Unreachable')
  await node.fill('Find a shard', '301')
  await waitFor(node, '.inspector', 'Shard 301.*to roost-99: rebalancing')
  await node.review('console-large')

  // The page outlives the last node.
  for (const number of [1, 2]) await confirm(dev, 'Kill', `node-${number}`)
  await waitFor(dev, '.overview', 'Unavailable.*reaches no majority.*QueuesUnknown')
  await dev.review('console-outage')
  await confirm(dev, 'Kill', 'node-3')
  await dev.waitForText('no node of this cluster responds')
  await confirm(dev, 'Restart', 'node-3')
  await dev.page.waitForSelector('[aria-label="Kill node-3"]')
})
