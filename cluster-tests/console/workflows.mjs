// Walks through the console's main workflows: `node workflows.mjs URL TOKEN_FILE ECHO GONE`. ECHO is the target for a new resource,
// and GONE is the port of a resource whose target is down. The script requests actions from the test harness, such as
// `kill agent-2`, on stdout, one per line.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { connect } from 'node:net';
import { chromium } from 'playwright-core';
import { checkAccessibility } from './accessibility.mjs';

const [url, tokenFile, echo, gone] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium', args: ['--no-sandbox'] });
// The browser does not trust the gateway's CA.
const context = await browser.newContext({ ignoreHTTPSErrors: true });
const page = await context.newPage();
const errors = [];
page.on('pageerror', (error) => errors.push(error.message));
page.on('console', (message) => /Content Security Policy/.test(message.text()) && errors.push(message.text()));
page.setDefaultTimeout(30_000);

const button = (name) => page.getByRole('button', { name, exact: true });
const row = (text) => page.getByRole('row').filter({ hasText: text });
const followLink = (name) => page.getByRole('link', { name, exact: true }).first().click();

const auditPage = (name) => checkAccessibility(page, name);

// Sends data to a port and waits for the connection to close.
const sendThrough = (port) => new Promise((done) => {
  const socket = connect(Number(port.split(':').pop()), '127.0.0.1', () => socket.write('hello'));
  socket.on('data', () => socket.end()).on('error', () => {}).on('close', done);
});

// The page loads completely with the Content Security Policy enforced.
const strict = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage();
strict.on('console', (message) => message.type() === 'error' && errors.push(message.text()));
await strict.goto(url);
await strict.getByRole('button', { name: 'Sign in' }).waitFor();
assert.equal(await strict.evaluate(() => getComputedStyle(document.querySelector('section')).borderStyle), 'solid');

await page.goto(url);
await auditPage('door');
await page.getByLabel('Token').fill('wrn_guess');
await button('Sign in').click();
await page.getByText('invalid token').waitFor();
await page.getByLabel('Token').fill(readFileSync(tokenFile, 'utf8'));
await button('Sign in').click();

await button('Create group').click();
await page.getByLabel(/^Name/).fill('Plant 1');
await button('Create').click();
await page.getByText('invalid name').waitFor();
await page.getByLabel(/^Name/).fill('plant-1');
await page.getByLabel('Display name').fill('Ohio <b>plant');
await button('Create').click();
await page.getByText('to get an install command').waitFor();
await page.getByText('Ohio <b>plant').waitFor();
await button('Edit group').click();
await page.getByLabel('Expected agents').fill('1');
await button('Save').click();
await page.getByText('Expected agents: 1').waitFor();
await button('Add agent').click();
await page.getByLabel('Platform').selectOption('helm');
await page.getByText('helm upgrade --install').waitFor();
await page.getByLabel('Platform').selectOption('linux');
const install = await page.getByText('warren agent install --gateway').innerText();
// Keep the token out of screenshots.
await page.getByText('warren agent install --gateway').evaluate((node) => { node.textContent = node.textContent.replace(/\S+$/, '…'); });
await auditPage('agent');
await button('Done').click();

await followLink('Groups');
await page.getByText('no agents have joined yet').waitFor();
await auditPage('groups');
await followLink('plant-1');
console.log(install);
await row('by-the-page').getByText('Active').waitFor();
await followLink('Groups');
await followLink('site');
const members = page.getByRole('table', { name: 'Agents' });
await members.getByText('Active').nth(1).waitFor();
assert.equal(await page.title(), 'site · Warren');
await button('Add resource').click();
await page.getByLabel('Name').fill('orders');
await page.getByLabel('Target').fill(echo);
await page.getByLabel('Description').fill('The shop’s database');
await button('Add').click();
await row('orders').getByText('2 of 2 agents').waitFor();
await row('orders').getByRole('button', { name: 'Test' }).click();
await page.getByRole('table', { name: 'Test results' }).getByText('Connected', { exact: true }).nth(1).waitFor();
await button('Done').click();
const healthRows = page.getByRole('table', { name: 'Resource health by agent' }).getByRole('row');
await healthRows.filter({ hasText: 'orders' }).getByText('Reachable', { exact: true }).nth(1).waitFor();
await healthRows.filter({ hasText: 'gone' }).getByText(/Unstable|Unreachable/).nth(1).waitFor();
await button('Connect orders').click();
await page.getByText(/^warren connect grp-/).waitFor();
await auditPage('connect');
await button('Done').click();
await button('Secrets').click();
await row('orders-db').getByText('admin').waitFor();
await auditPage('secrets');
await button('Done').click();

await sendThrough(await row('orders').getByRole('code').nth(1).innerText());
const session = page.getByRole('table', { name: 'Sessions' }).getByRole('row').filter({ hasText: 'orders' });
await session.getByText('Closed').waitFor();
await auditPage('group');
await session.getByRole('link').click();
await page.getByText(/^Selected: (better of two random agents|only eligible agent)$/).waitFor();
await page.getByRole('heading', { name: /^Attempt 1: Connected/ }).waitFor();
assert.match(await page.title(), /^Session \S+ · Warren$/);
await auditPage('session');
await page.goBack();

// A button keeps keyboard focus while rows are updated.
const connectButton = page.getByRole('button', { name: 'Connect orders' });
await connectButton.focus();
const handle = await connectButton.elementHandle();
// Block polling, so that updates can only come from the event stream.
await page.route('**/status', (route) => route.abort());
console.log('kill agent-2');
await row('agent-2').getByText('No response').waitFor();
assert.ok(await handle.evaluate((node) => node === document.activeElement), 'keyboard focus was lost');
console.log('start agent-2');
await row('agent-2').getByText('Active').waitFor();
await page.unroute('**/status');
await row('agent-2').getByRole('button', { name: 'Logs' }).click();
await page.getByText(/joined the group/).waitFor();
await auditPage('log');
await button('Enable debug logging').click();
await page.getByText('Debug logging is enabled for 10 minutes.').waitFor();
await page.getByLabel('Warnings and errors only').check();
await page.getByText(/joined the group/).waitFor({ state: 'detached' });
await button('Done').click();
await row('agent-2').getByRole('button', { name: 'Drain' }).click();
await row('agent-2').getByText('Draining').waitFor();
await row('agent-2').getByRole('button', { name: 'Enable' }).click();
await row('agent-2').getByText('Active').waitFor();

const config = page.getByLabel('Configuration', { exact: true });
await button('Configuration').click();
const before = await config.inputValue();
await config.fill('resources: 5');
await button('Save').click();
await page.getByRole('alert').getByText(/\d+ error/).waitFor();
await config.fill(before.replace(/policy: p2c/g, 'policy: sticky'));
await button('Save').click();
await config.waitFor({ state: 'detached' });
await button('Configuration').click();
assert.match(await config.inputValue(), /policy: sticky/);
await page.getByText(/^Revision \d+ by /).nth(1).click();
await auditPage('config');
await button('Roll back to this revision').click();
await config.waitFor({ state: 'detached' });
await button('Configuration').click();
assert.equal(await config.inputValue(), before);
await button('Close').click();

await sendThrough(gone);
await followLink('Sessions');
await page.getByLabel('Failed only').check();
await row('gone').getByText('Connection refused', { exact: true }).first().waitFor();
await auditPage('sessions');
await followLink('Callers');
await button('Create caller').click();
await page.getByLabel('Name').fill('etl');
await page.getByLabel('Allowed resources').fill('site/orders');
await button('Create').click();
await page.getByText('wrn_').waitFor();
await button('Done').click();
await row('etl').getByText('site/orders').waitFor();
await auditPage('callers');
await followLink('Notifications');
await page.getByText(/No receivers configured/).waitFor();
await auditPage('notifications');
await followLink('Audit log');
await row('callers.create').first().waitFor();
await auditPage('audit');
console.log('renew the token');
await page.getByText('Your session has expired').waitFor();
await page.getByLabel('Token').waitFor();
assert.deepEqual(errors, []);
await browser.close();
