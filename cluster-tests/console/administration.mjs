// Does each administrative task in the console, and then checks what a viewer and a customer's admin can see:
// `node administration.mjs URL TOKEN`. The gateway has the notification receiver `ops`, and the group `site` with the
// agent `agent-1` and the echo resources `orders` and `reports`.

import assert from 'node:assert/strict';
import { createHmac } from 'node:crypto';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { connect } from 'node:net';
import { launchChromium } from './chromium.mjs';
import { checkAccessibility } from './accessibility.mjs';

const [url, adminToken] = process.argv.slice(2);
const SCRIPT = '<img src=x onerror="document.title=1">';
const browser = await launchChromium();
const errors = [];
let page;

async function signIn(token) {
  await page?.context().close();
  // The time zone is not UTC, so that a custom time range has to be converted.
  const options = { ignoreHTTPSErrors: true, locale: 'en-US', timezoneId: 'Asia/Kolkata' };
  page = await (await browser.newContext(options)).newPage();
  page.setDefaultTimeout(60_000);
  page.on('pageerror', (error) => errors.push(error.message));
  page.on('console', (message) => /Content Security Policy/.test(message.text()) && errors.push(message.text()));
  await page.goto(`${url}/console/#/customers`);
  await page.getByLabel('Token', { exact: true }).fill(token);
  await button('Sign in').click();
  await heading('Customers').waitFor();
}

const heading = (name) => page.getByRole('heading', { name, exact: true, level: 1 });
const button = (name) => page.getByRole('button', { name, exact: true });
const row = (text) => page.locator('tbody tr').filter({ hasText: text });
const dialog = () => page.getByRole('dialog');
const input = (label) => dialog().getByLabel(label, { exact: true });
const filter = (label) => page.getByRole('main').getByLabel(label, { exact: true });
const submit = () => dialog().locator('[type=submit]').click();
const gone = (locator) => locator.first().waitFor({ state: 'detached' });

// Opens a page, and waits until its lists have loaded.
async function visit(path, title) {
  await page.evaluate((hash) => { location.hash = hash; }, `#/${path}`);
  await heading(title).waitFor();
  await gone(page.locator('[aria-busy]'));
}

async function choose(subject, item) {
  await button(`Actions for ${subject}`).click();
  await page.getByRole('menuitem', { name: item, exact: true }).click();
}

async function submitAndClose() {
  await submit();
  await gone(page.locator('dialog'));
}

// Submits a dialog and returns the secret that it shows, which must then disappear from the page.
async function submitForSecret() {
  await submit();
  const secret = await page.locator('[data-secret]').textContent();
  await button('Done').click();
  await gone(page.locator('dialog'));
  assert.ok(!(await page.content()).includes(secret));
  return secret;
}

const request = (method, path, data, token = adminToken) =>
  page.request.fetch(`${url}/v1/${path}`, { method, data, headers: { authorization: `Bearer ${token}` } });
const isAccepted = async (token) => (await request('GET', 'whoami', undefined, token)).ok();

async function api(method, path, data) {
  const response = await request(method, path, data);
  assert.ok(response.ok(), await response.text());
  return response.status() === 204 ? {} : response.json();
}

// Waits for the response, because the console's confirmation disappears after a few seconds.
async function sendTest(click) {
  const [response] = await Promise.all([page.waitForResponse(/\/test$/), click()]);
  assert.ok(response.ok(), `HTTP ${response.status()}`);
}

async function exported(label) {
  const [download] = await Promise.all([page.waitForEvent('download'), button(label).click()]);
  return readFileSync(await download.path(), 'utf8');
}

async function manageCustomers() {
  await page.getByText('No customers yet').waitFor();
  await button('Create customer').click();
  await input('Name').fill('acme');
  await input('Display name').fill(SCRIPT);
  await input('Labels').fill('plan');
  await submit();
  await dialog().getByText('Expected KEY=VALUE').waitFor();
  await input('Labels').fill('plan=gold\nregion=eu');
  await submitAndClose();
  await heading('acme').waitFor();
  await visit('customers', 'Customers');
  await row('acme').getByText(SCRIPT).waitFor();

  await choose('acme', 'Edit');
  await input('Display name').fill('Acme Corp');
  await input('External ID').fill('crm-7');
  await input('Labels').fill('plan=silver');
  await submitAndClose();
  const acme = await api('GET', 'customers/acme');
  assert.deepEqual([acme.display_name, acme.external_id, acme.labels], ['Acme Corp', 'crm-7', { plan: 'silver' }]);

  await api('POST', 'groups', { name: 'plant', customer: 'acme' });
  await api('POST', 'customers', { name: 'zulu' });
  await row('acme').getByRole('link', { name: 'plant' }).waitFor();
  await choose('zulu', 'Delete');
  await input('Type zulu to confirm').fill('zulu');
  await submitAndClose();
  await gone(row('zulu'));
  await checkAccessibility(page, 'customers');
}

// Returns the tokens of a global viewer and of an admin of acme.
async function manageUsers() {
  await visit('users', 'Users');
  const create = async (name, role, scope) => {
    await button('Create user').click();
    await input('Name').fill(name);
    await input('Role').selectOption(role);
    await input('Scope').selectOption({ label: scope });
    return submitForSecret();
  };
  const viewer = await create('vera', 'viewer', 'Global');
  const replaced = await create('ann', 'admin', 'Customer acme');
  await choose('ann', 'Renew token');
  const customerAdmin = await submitForSecret();
  assert.deepEqual([await isAccepted(replaced), await isAccepted(customerAdmin)], [false, true]);

  const operator = await create('otto', 'operator', 'Group site');
  assert.ok((await request('POST', 'callers', { name: 'leftover', allow: ['site/orders'] }, operator)).ok());
  await checkAccessibility(page, 'users');
  await filter('Search').fill('SITE/');
  await gone(row('vera'));
  await choose('otto', 'Delete');
  await submit();
  await dialog().getByText('site/leftover').waitFor();
  await button('Done').click();
  assert.equal(await isAccepted(operator), false);
  return { viewer, customerAdmin };
}

async function manageTokens() {
  const { info: brief } = await api('POST', 'tokens', { group: 'site', ttl: '1s' });
  await visit('tokens', 'Registration tokens');
  const create = async () => {
    await button('Create token').click();
    await input('Group').selectOption({ label: 'acme/plant' });
    await input('Maximum uses').fill('3');
    await input('Require approval').check();
    await submitForSecret();
  };
  await create();
  await row('Needs approval').getByText('0 of 3').waitFor();
  await choose(await row('acme/plant').getByRole('code').textContent(), 'Revoke');
  await submitAndClose();
  await row('acme/plant').getByText('Revoked').waitFor();
  await create();
  await button('Rotate tokens').click();
  await input('Group').selectOption({ label: 'acme/plant' });
  await submitAndClose();
  await row('acme/plant').getByText('Rotated').first().waitFor();
  await row(brief.id).getByText('Expired').waitFor();
  await checkAccessibility(page, 'tokens');
  await filter('State').selectOption('expired');
  await gone(row('acme/plant'));
  await row(brief.id).waitFor();
}

async function manageCallers() {
  await api('POST', 'callers', { name: 'lapsed', allow: ['site/*'], ttl: '1s' });
  await visit('callers', 'Callers');
  await button('Create caller').click();
  await input('Name').fill('etl');
  await submit();
  await dialog().getByText('Select at least one resource').waitFor();
  await input('Filter resources').fill('ord');
  await gone(input('site/reports'));
  await input('site/orders').check();
  await input('Expires').selectOption({ label: '24 hours' });
  await input('Dedicated ports').check();
  await input('Source networks').fill('127.0.0.0/8, 192.0.2.0/24');
  await checkAccessibility(page, 'create-caller');
  const token = await submitForSecret();
  const etl = await api('GET', 'callers/etl');
  assert.equal(new Date(etl.expire_time) - new Date(etl.create_time), 86_400_000);
  assert.deepEqual([etl.allow, etl.allowed_networks], [['site/orders'], ['127.0.0.0/8', '192.0.2.0/24']]);

  const socket = connect(etl.dedicated_ports[0].port, '127.0.0.1');
  socket.write('hello');
  await once(socket, 'data');
  socket.destroy();
  await choose('etl', 'Details');
  await dialog().locator('dt:text("Last session") + dd time').waitFor();
  await button('Done').click();

  await choose('etl', 'Edit resources');
  await input('site/reports').check();
  await submitAndClose();
  assert.deepEqual((await api('GET', 'callers/etl')).allow.sort(), ['site/orders', 'site/reports']);
  await choose('etl', 'Rotate token');
  assert.notEqual(await submitForSecret(), token);
  await row('lapsed').getByText('Expired').waitFor();
  await checkAccessibility(page, 'callers');
  await choose('etl', 'Delete');
  await submitAndClose();
  await gone(row('etl'));
}

async function manageWebhooks() {
  const received = [];
  let status = 204;
  const server = createServer(async (incoming, response) => {
    received.push({ headers: incoming.headers, body: (await incoming.toArray()).join('') });
    response.writeHead(status).end();
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const host = `127.0.0.1:${server.address().port}`;
  const isSignedWith = (secret, { headers, body }) => headers['webhook-signature'].includes(
    createHmac('sha256', Buffer.from(secret.slice('whsec_'.length), 'base64'))
      .update(`${headers['webhook-id']}.${headers['webhook-timestamp']}.${body}`).digest('base64'));

  await visit('webhooks', 'Webhooks');
  await button('Create webhook').click();
  await input('URL').fill(`http://${host}/events`);
  await input('All events').uncheck();
  await input('Group deleted').check();
  const replaced = await submitForSecret();
  await row(host).getByRole('link').click();
  await heading(host).waitFor();
  await choose(host, 'Edit');
  await input('Description').fill(SCRIPT);
  await submitAndClose();
  await page.getByText(SCRIPT).waitFor();
  assert.deepEqual((await api('GET', 'webhooks')).webhooks[0].event_types, ['warren.group.deleted']);
  await choose(host, 'Rotate secret');
  await input('Also sign with the current secret for').selectOption('0s');
  const secret = await submitForSecret();
  await sendTest(() => choose(host, 'Send test event'));
  assert.deepEqual([isSignedWith(secret, received[0]), isSignedWith(replaced, received[0])], [true, false]);

  status = 500;
  await api('DELETE', `groups/${(await api('POST', 'groups', { name: 'closed-down' })).id}`);
  await row('Group deleted closed-down').getByText(/HTTP.*500/).waitFor();
  await checkAccessibility(page, 'webhook');
  status = 204;
  // An automatic retry can deliver the event first, and the click then makes it pending again.
  await Promise.all([page.waitForResponse(/\/retry$/), row('closed-down').getByRole('button').click()]);
  await page.reload();
  await row('closed-down').getByText('Delivered').waitFor();
  // While the webhook is paused, only the console can change the state of the delivery.
  await choose(host, 'Pause');
  await page.getByText('Paused').waitFor();
  await row('closed-down').getByRole('button', { name: 'Send again' }).click();
  await row('closed-down').getByText('Pending').waitFor();
  await choose(host, 'Delete');
  await submit();
  await page.getByText('No webhooks yet').waitFor();
  server.close();
}

async function checkGatewaysAndReceivers() {
  await visit('gateways', 'Gateways');
  await row('Serves this page').getByText('Online').waitFor();
  await checkAccessibility(page, 'gateways');
  await visit('notifications', 'Notifications');
  await sendTest(() => button('Send test ops').click());
  await checkAccessibility(page, 'notifications');
}

async function searchAuditLog() {
  const { agents: [agent] } = await api('GET', 'agents');
  await api('PUT', `agents/${agent.id}/weight`, { weight: 7 });
  await request('POST', 'groups', { name: '=1+1;@SUM(A1)' });
  // Push everything above off the first page, so that only the gateway can find it.
  for (let number = 0; number < 50; number += 1) await api('PATCH', 'customers/acme', { external_id: `crm-${number}` });
  await visit('audit', 'Audit log');
  const weight = row('admin set the weight of agent agent-1 to 7');
  assert.equal(await weight.count(), 0);
  await filter('Search').fill('AGENT-1');
  await weight.locator('summary').click();
  await weight.getByText(/- agent \S+ weight 100/).waitFor();
  await checkAccessibility(page, 'audit');
  await filter('Search').fill('closed-down');
  await row('admin deleted group closed-down').waitFor();

  await filter('Search').fill('');
  await filter('Actor').fill('admin');
  await filter('Action').selectOption('groups');
  await filter('Time range').selectOption('24h');
  await filter('Failed only').check();
  await page.reload();
  assert.match(page.url(), /#\/audit\?actor=admin&action=groups&since=24h&failed=true$/);
  await row('admin failed to create group =1+1').waitFor();
  assert.equal(await row('').count(), 1);
  const lines = (await exported('Export CSV')).trim().split('\r\n');
  assert.equal(lines.length, 2);
  assert.ok(lines[1].includes(`,"'=1+1;'@SUM(A1)",`), lines[1]);

  await filter('Time range').selectOption('custom');
  await filter('To').fill('2020-01-01T05:30');
  await page.getByText('No entries match the filters.').waitFor();
  assert.match(decodeURIComponent(page.url()), /until=2020-01-01T00:00:00.000Z/);

  // Small pages make the export follow page tokens.
  const isExport = (address) => address.pathname === '/v1/audit' && address.searchParams.get('page_size') === '500';
  await page.route(isExport, (route) => route.continue({ url: route.request().url().replace('size=500', 'size=20') }));
  await visit('audit?action=customers', 'Audit log');
  await row('admin updated customer acme').first().waitFor();
  const { entries } = await api('GET', 'audit?action=customers');
  assert.ok(entries.length > 50);
  assert.deepEqual(JSON.parse(await exported('Export JSON')), entries);
  const endless = { entries: Array(500).fill({ id: 1 }), next_page_token: '1' };
  await page.route(isExport, (route) => route.fulfill({ json: endless }));
  assert.equal(JSON.parse(await exported('Export JSON')).length, 10_000);
  await page.getByText('only the newest 10,000 rows').waitFor();
}

// Renewing your own token must not sign you out before you have seen the new one.
async function renewOwnToken() {
  await visit('users', 'Users');
  await choose('admin', 'Renew token');
  assert.ok(await isAccepted(await submitForSecret()));
  await row('You').getByText('Previous token').waitFor();
}

const PAGES = {
  users: 'Users',
  tokens: 'Registration tokens',
  callers: 'Callers',
  webhooks: 'Webhooks',
  gateways: 'Gateways',
  notifications: 'Notifications',
  audit: 'Audit log',
  customers: 'Customers',
};

async function checkViewer() {
  for (const [path, title] of Object.entries(PAGES)) {
    await visit(path, title);
    const buttons = await page.getByRole('main').getByRole('button').allTextContents();
    assert.deepEqual(buttons.filter((text) => !/^(Export .*|Next|)$/.test(text)), [], path);
    for (const more of await page.getByRole('button', { name: /^Actions for (ann|acme|lapsed|tok-.*)$/ }).all()) {
      await more.click();
      const items = await page.getByRole('menuitem').allTextContents();
      assert.deepEqual(items.filter((text) => !/^(View .*|Details)$/.test(text)), [], path);
      await page.keyboard.press('Escape');
    }
  }
  await row('acme').waitFor();
}

async function checkCustomerAdmin() {
  const outsideScope = /\b(site|vera|otto|zulu|lapsed|agent-1|closed-down|ops)\b/;
  for (const [path, title] of Object.entries(PAGES)) {
    await visit(path, title);
    const text = (await page.locator('main :is(td, option)').allTextContents()).join(' ');
    assert.doesNotMatch(text, outsideScope, path);
  }
  await row('acme').waitFor();
  assert.equal(await page.getByRole('main').getByRole('button').count(), 0);
  await visit('callers', 'Callers');
  await button('Create caller').click();
  await input('Name').fill('reports');
  assert.deepEqual(await dialog().locator('.picker label').allTextContents(), ['acme/plant/*']);
  await input('acme/plant/*').check();
  await submitForSecret();
  await visit('audit?actor=acme/ann', 'Audit log');
  await row('acme/ann created caller reports').waitFor();
}

await signIn(adminToken);
await manageCustomers();
const { viewer, customerAdmin } = await manageUsers();
await manageTokens();
await manageCallers();
await manageWebhooks();
await checkGatewaysAndReceivers();
await searchAuditLog();
await renewOwnToken();
await signIn(viewer);
await checkViewer();
await signIn(customerAdmin);
await checkCustomerAdmin();
// The console never sent a request that the user was not allowed to make.
assert.deepEqual((await api('GET', 'audit?search=permission denied')).entries, []);
assert.deepEqual(errors, []);
await browser.close();
