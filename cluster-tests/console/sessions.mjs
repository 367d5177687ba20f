// Tests signing in with a token across tabs, the session list and the session page: `node sessions.mjs URL TOKEN`.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { request } from 'node:https';
import { connect, createServer } from 'node:net';
import { text } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import { launchChromium } from './chromium.mjs';
import { checkAccessibility } from './accessibility.mjs';

const [url, admin] = process.argv.slice(2);
const TIMEOUT_MS = 60_000;
// One more than a page of the list.
const REFUSED_SESSIONS = 51;

async function api(method, path, body, token = admin) {
  const options = { method, headers: { authorization: `Bearer ${token}` }, rejectUnauthorized: false, agent: false };
  const [response] = await once(request(`${url}/v1/${path}`, options).end(JSON.stringify(body)), 'response');
  return { ...JSON.parse(await text(response) || '{}'), status: response.statusCode };
}

async function waitUntil(what, isTrue) {
  const deadline = Date.now() + TIMEOUT_MS;
  while (!await isTrue()) {
    assert.ok(Date.now() < deadline, `timed out waiting until ${what}`);
    await sleep(100);
  }
}

// Creates a TCP resource, and returns a function that connects to it.
async function createResource(name, target) {
  const settings = { name, target, when_down: 'accept', health_check: { disabled: true } };
  const { listen } = await api('POST', 'groups/site/resources', settings);
  return () => connect(listen.split(':').at(-1), '127.0.0.1').on('error', () => {}).resume();
}

async function connectAsCaller(token) {
  const headers = { 'proxy-authorization': `Bearer ${token}` };
  const options = { method: 'CONNECT', path: 'orders.site:1', headers, rejectUnauthorized: false, agent: false };
  const [response, socket] = await once(request(url, options).end(), 'connect');
  socket.on('error', () => {}).destroy();
  return response.headers['warren-reason'];
}

const closed = (socket) => new Promise((resolve) => socket.on('close', resolve));
const target = createServer((socket) => socket.on('error', () => {}).write('hello')).listen(0, '127.0.0.1').unref();
await once(target, 'listening');
const openOrders = await createResource('orders', `127.0.0.1:${target.address().port}`);
const openGone = await createResource('gone', '127.0.0.1:9');
const caller = await api('POST', 'callers', { name: 'nightly', allow: ['site/orders'], ttl: '1s' });
const user = await api('POST', 'users', { name: 'ann', role: 'operator' });
const held = openOrders();
const heldClosed = closed(held);
await once(held, 'data');
for (let count = 0; count < REFUSED_SESSIONS; count += 1) await closed(openGone());
await waitUntil('the token expires', async () => await connectAsCaller(caller.token) === 'token_expired');
assert.equal(await connectAsCaller('wrn_guess'), 'invalid_token');

const browser = await launchChromium();
const context = await browser.newContext({ ignoreHTTPSErrors: true });
context.setDefaultTimeout(TIMEOUT_MS);
const errors = [];
context.on('weberror', (error) => errors.push(error.error().stack));
const [page, other] = [await context.newPage(), await context.newPage()];
const button = (name) => page.getByRole('button', { name, exact: true });
const rows = page.getByRole('table', { name: 'Sessions' }).locator('tbody tr');
const waitForRows = (count) => waitUntil(`there are ${count} rows`, async () => await rows.count() === count);
const storedToken = async () => (await page.evaluate(() => Object.keys(localStorage).join())).match(/wrn_[\w-]+/)?.[0];

async function signIn(token) {
  await page.getByLabel('Token', { exact: true }).fill(token);
  await button('Sign in').click();
}

// A tab that waits at the sign-in page follows another tab's sign-in, and the API token is not stored.
await page.goto(`${url}/console#/sessions`);
await other.goto(`${url}/console/#/help`);
await other.getByText('admin.token').waitFor();
await signIn('wrn_guess');
await page.getByRole('alert').getByText('Invalid token').waitFor();
await checkAccessibility(page, 'sign-in');
await signIn(user.token);
await other.getByRole('button', { name: 'Sign out' }).waitFor();
const session = await storedToken();
assert.notEqual(session, user.token);
assert.equal((await api('GET', 'whoami', undefined, session)).user.name, 'ann');

// Active sessions are listed apart from the history, and can be terminated.
await rows.filter({ hasText: 'orders' }).getByRole('button', { name: /^Terminate/ }).waitFor();
await page.goto(`${url}/console/#/sessions?resource=orders&caller=${held.localAddress}:${held.localPort}`);
await waitForRows(1);
await rows.getByRole('link').first().click();
await page.getByText('Why this agent: It was the only eligible agent.').waitFor();
await button('Terminate').click();
await page.getByRole('dialog').getByRole('button', { name: 'Terminate' }).click();
await heldClosed;
await page.getByText('Terminated by ann').waitFor();

// The history is paged, shows a repeated error once, and exports all pages.
await page.goto(`${url}/console/#/sessions?view=history&search=gone`);
await waitForRows(REFUSED_SESSIONS - 1);
await page.getByText(`${REFUSED_SESSIONS} started, ${REFUSED_SESSIONS} failed`, { exact: true }).waitFor();
assert.equal(await rows.getByText('refused the connection').count(), 1);
await button('Next').click();
await waitForRows(1);
await checkAccessibility(page, 'sessions');
const [download] = await Promise.all([page.waitForEvent('download'), button('Export CSV').click()]);
assert.equal((await text(await download.createReadStream())).match(/"gone"/g).length, REFUSED_SESSIONS);

// A failed session shows the failing hop, the error and its fix.
const failingHop = page.getByRole('list', { name: 'Path' }).getByRole('listitem').filter({ hasText: 'Failed here' });
await rows.getByRole('link').first().click();
await page.getByText('Likely fix').waitFor();
assert.match(await failingHop.innerText(), /^Target\s+gone\s+127\.0\.0\.1:9/);
assert.equal(await page.getByText('refused the connection').count(), 1);
await page.getByText(page.url().split('/').at(-1), { exact: true }).waitFor();
await checkAccessibility(page, 'session');

// A rejected token is found from the totals, and the filters survive a reload.
await page.goto(`${url}/console/#/sessions`);
await page.getByRole('button', { name: /^Invalid token/ }).waitFor();
await page.getByRole('button', { name: /^Token expired/ }).click();
await page.getByLabel('Time range').selectOption('1h');
assert.equal(new URL(page.url()).hash, '#/sessions?view=failed&outcome=token_expired&since=1h');
await page.reload();
await waitForRows(1);
await rows.getByRole('link').first().click();
assert.match(await failingHop.innerText(), /^Caller\s+nightly/);
assert.match(await failingHop.getByRole('link').getAttribute('href'), /^#\/callers\?search=nightly/);
await page.goto(`${url}/console/#/sessions?view=failed&until=2020-01-01T00:00:00Z`);
await page.getByText('No failed sessions').waitFor();

// Signing out reaches the other tab and revokes the session, but not the API token.
await button('Sign out').click();
await other.getByRole('heading', { name: 'Sign in to Warren' }).waitFor();
assert.equal(await storedToken(), undefined);
await waitUntil('the session is revoked', async () => (await api('GET', 'whoami', undefined, session)).status === 401);
await signIn(user.token);
await other.getByRole('button', { name: 'Sign out' }).waitFor();

// Renewing the API token ends the session, even in the tab that makes no requests.
assert.equal((await api('POST', 'users/ann/renew', {})).status, 200);
for (const tab of [page, other]) await tab.getByText('Your session has expired').waitFor();

// If the store cannot save a session, the token works in this tab and is not stored.
await page.route('**/console/session', (route) => route.fulfill({ status: 503 }));
await signIn(admin);
await button('Sign out').waitFor();
assert.equal(await storedToken(), undefined);

assert.deepEqual(errors, []);
await browser.close();
process.exit();
