// Visits every page of the console with hostile data, and follows a failover: `node pages.mjs URL TOKEN ECHO REFUSING`.
// ECHO and REFUSING are targets. The script requests actions from the test harness on stdout, one per line.

import assert from 'node:assert/strict';
import { connect } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { launchChromium } from './chromium.mjs';
import { checkAccessibility } from './accessibility.mjs';

const FIRST_VIEW_BYTES = 200_000;
// Markup, followed by a word that is too long for a phone.
const HOSTILE = `<img src=x onerror=alert(1)>"'${'W'.repeat(33)}`;
const LONG_NAME = 'w'.repeat(63);

const [url, admin, echo, refusing] = process.argv.slice(2);
const browser = await launchChromium();
const context = await browser.newContext({ ignoreHTTPSErrors: true });
context.setDefaultTimeout(90_000);
await context.addInitScript((secret) => localStorage.setItem(`warren-session:${secret}`, 0), admin);
const page = await context.newPage();
const errors = [];
page.on('pageerror', (error) => errors.push(error.message));
page.on('console', (message) => /Content Security Policy/.test(message.text()) && errors.push(message.text()));

const button = (name) => page.getByRole('button', { name, exact: true });
const link = (name) => page.getByRole('link', { name, exact: true }).first();
const problem = (text) => page.locator('.problems > li').filter({ hasText: text });
const isLoaded = () => document.querySelector('h1') && !document.querySelector('[aria-busy]');

async function api(method, path, data) {
  const headers = { authorization: `Bearer ${admin}` };
  const response = await page.request.fetch(`${url}/v1/${path}`, { method, data, headers, timeout: 90_000 });
  assert.ok(response.ok(), `${method} ${path}: ${await response.text()}`);
  return response.json();
}

async function visit(route) {
  await page.evaluate((hash) => new Promise((done) => {
    document.getElementById('page').replaceChildren();
    addEventListener('hashchange', () => done(), { once: true });
    location.hash = hash;
  }), `#/${route}`);
  await page.waitForFunction(isLoaded);
}

// Returns a connection that has echoed data. A new resource may refuse connections until its first health check.
async function openEchoSession(port) {
  for (const deadline = Date.now() + 90_000; Date.now() < deadline; await sleep(100)) {
    const socket = connect(port, '127.0.0.1').on('error', () => {});
    socket.write('hello');
    if (await new Promise((done) => socket.once('data', done).once('close', () => done()))) return socket;
  }
  throw new Error(`port ${port} never echoed`);
}

const metadata = { display_name: HOSTILE, external_id: HOSTILE, labels: { note: HOSTILE } };
const common = { ...metadata, description: HOSTILE, health_check: { interval: '1s' } };
await api('POST', 'customers', { name: LONG_NAME, ...metadata });
await api('POST', 'groups', { name: LONG_NAME, customer: LONG_NAME, ...metadata });
await api('PATCH', 'groups/site', metadata);
await api('PATCH', 'agents/agent-1', metadata);
const { listen } = await api('POST', 'groups/site/resources', { name: LONG_NAME, target: echo, ...common });
await api('POST', 'groups/site/resources', { name: 'gone', target: refusing, ...common, external_id: '' });
await api('POST', 'users', { name: LONG_NAME, role: 'viewer' });
await api('POST', 'callers', { name: LONG_NAME, allow: [`site/${LONG_NAME}`] });
await api('POST', 'locks', { kind: 'customer', target: LONG_NAME, reason: HOSTILE });
const { webhook } = await api('POST', 'webhooks', { url: 'https://hooks.invalid/', description: HOSTILE });
const held = await openEchoSession(listen.split(':').at(-1));
// Open sessions are listed newest first.
const { sessions: [session] } = await api('GET', 'sessions');

// The first view is small.
await page.goto(`${url}/console/`);
await page.waitForFunction(isLoaded);
const bytes = await page.evaluate(() => performance.getEntries()
  .reduce((sum, entry) => sum + (entry.transferSize || entry.encodedBodySize || 0), 0));
assert.ok(bytes > 20_000 && bytes <= FIRST_VIEW_BYTES, `the first view has ${bytes} bytes`);

// The overview leads to the cause. Both agents report the error, and it appears once.
await page.getByText('2/2 online').waitFor();
await problem(/^site: /).getByRole('link').click();
await problem('gone: target is unreachable').getByText('Start the target').waitFor();
assert.equal(await problem(`${refusing} refused the connection`).count(), 1);
assert.equal(await page.title(), 'site · Warren');

// The topology and the chart show the open session on its agent.
await page.locator('.node').filter({ hasText: session.agent_name }).getByText('1 session').waitFor();
await page.getByRole('list', { name: 'Sessions by agent' })
  .locator(`[data-series="${session.agent_name}"][data-value="1"]`).waitFor();
await page.getByRole('img', { name: /^Sessions by agent/ }).press('ArrowLeft');
await page.locator('.readout').getByText(session.agent_name, { exact: true }).waitFor();

// The longer ranges have ticks at round times, and draw the session.
const chart = page.getByRole('img', { name: /^Sessions by agent/ });
for (const [range, tick] of [['1 hour', /^\d\d:(00|15|30|45)$/], ['24 hours', /^(00|06|12|18):00$/]]) {
  await button(range).click();
  await chart.locator('.tick').filter({ hasText: tick }).nth(2).waitFor({ state: 'attached' });
  await chart.locator('.area polygon:visible').first().waitFor();
}

// Each route, and whether it shows the hostile text.
const ROUTES = {
  '': true,
  'search?search=www': true,
  groups: true,
  [`groups/${LONG_NAME}%2F${LONG_NAME}`]: true,
  'groups/site': true,
  'groups/site/agents': true,
  'groups/site/resources': true,
  'groups/site/add-resource': false,
  'groups/site/resources/gone': true,
  [`groups/site/resources/${LONG_NAME}/edit`]: false,
  'groups/site/sessions': true,
  'groups/site/secrets': true,
  'groups/site/config': true,
  'groups/site/settings': true,
  agents: true,
  'agents/agent-1': true,
  'agents/agent-1/log': true,
  resources: true,
  sessions: false,
  [`sessions/${session.trace_id}`]: false,
  callers: false,
  customers: true,
  [`customers/${LONG_NAME}`]: true,
  locks: true,
  users: false,
  tokens: false,
  gateways: false,
  updates: false,
  webhooks: true,
  [`webhooks/${webhook.id}`]: true,
  notifications: false,
  audit: false,
  help: false,
};
const modules = new Set();
for (const [route, isHostile] of Object.entries(ROUTES)) {
  await visit(route);
  assert.doesNotMatch(await page.locator('h1').innerText(), /Not found|Cannot show/, route);
  assert.equal(await page.locator('#notice').textContent(), '', route);
  if (isHostile) assert.ok((await page.locator('main').textContent()).includes(HOSTILE), route);
  assert.equal(await page.locator('[onerror], main img').count(), 0, route);
  await checkAccessibility(page, route || 'overview');
  modules.add(await page.evaluate(async () => (await import('/console/router.js')).currentRoute().module));
}
const routed = await page.evaluate(async () => (await import('/console/router.js')).ROUTES.map(([, module]) => module));
assert.deepEqual(routed.filter((module) => !modules.has(module)), [], 'pages that this test does not visit');
await visit(`groups/${encodeURIComponent(HOSTILE)}`);
await page.getByRole('heading', { name: 'Not found' }).waitFor();
assert.equal(await page.locator('[onerror]').count(), 0);

// The log opens at its end, and keeps its filters in the URL.
await page.setViewportSize({ width: 390, height: 400 });
await visit('agents/agent-2/log');
await page.waitForFunction(() => {
  const { scrollTop, scrollHeight, clientHeight } = document.querySelector('.log');
  return scrollTop > 0 && scrollHeight - scrollTop - clientHeight < 2;
});
await page.getByText(/joined the group/).first().waitFor();
await page.getByLabel('Warnings and errors only').check();
await page.getByText(/joined the group/).first().waitFor({ state: 'detached' });
assert.match(page.url(), /\/log\?warnings=true$/);

// On a phone, the navigation folds away, and health and actions stay on the screen.
await button('Menu').click();
await link('Groups').click();
await link('site').click();
await page.getByRole('link', { name: /^Resources/ }).click();
// The previous tab also says "Down", and may still be on the screen.
await button('Actions for gone').waitFor();
for (const element of [page.getByRole('table').getByText('Down', { exact: true }), button('Actions for gone')]) {
  const { x, width } = await element.boundingBox();
  assert.ok(x >= 0 && x + width <= 390, `an element spans ${x} to ${x + width}`);
}
await page.setViewportSize({ width: 1280, height: 720 });

// A dead agent appears without a reload, and a button keeps keyboard focus meanwhile.
await visit('groups/site/agents');
const focused = await button('Actions for agent-1').elementHandle();
await focused.focus();
console.log('kill agent-2');
await page.getByRole('row').filter({ hasText: 'agent-2' }).getByText('Offline', { exact: true }).waitFor();
assert.ok(await focused.evaluate((node) => node === document.activeElement), 'keyboard focus was lost');
await link('Overview').click();
await problem('1 of 2 agents offline').getByRole('link').click();
await problem('agent-2: no tunnel').waitFor();
await page.locator('.edge.down[data-agent="agent-2"]').first().waitFor({ state: 'attached' });
await page.getByText('agent-2 went offline').last().waitFor();

// A group can be created, edited and deleted.
await link('Groups').click();
await button('Create group').click();
await page.getByLabel(/^Name/).fill('Plant 1');
await button('Create').click();
await page.getByText(/invalid name/i).waitFor();
await page.getByLabel(/^Name/).fill('plant-1');
await button('Create').click();
await page.getByText('to get an install command').waitFor();
await link('Settings').click();
await button('Edit group').click();
await page.getByLabel('Labels').fill('region=ohio');
await button('Save').click();
await page.getByRole('definition').getByText('region=ohio').waitFor();
await button('Delete group').click();
await page.getByLabel('Type plant-1 to confirm').fill('plant-2');
await button('Delete').click();
await page.getByText('The name does not match.').waitFor();
await page.getByLabel('Type plant-1 to confirm').fill('plant-1');
await button('Delete').click();
await page.getByText(/^2 groups/).waitFor();

assert.deepEqual(errors, []);
held.destroy();
await browser.close();
