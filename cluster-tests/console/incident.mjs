// Finds, locks and unlocks one of 1,000 customers, and follows its outage: `node incident.mjs URL TOKEN`.
// The customer `northwind-traders` has the group `plant`, with one agent and the resources `orders` and `gone`.
// The script requests actions from the test harness on stdout, one per line.

import assert from 'node:assert/strict';
import { launchChromium } from './chromium.mjs';
import { checkAccessibility } from './accessibility.mjs';

const CUSTOMERS = 1000;
const CUSTOMER = 'northwind-traders';

const [url, admin] = process.argv.slice(2);
const browser = await launchChromium();
const context = await browser.newContext({ ignoreHTTPSErrors: true });
context.setDefaultTimeout(90_000);
await context.addInitScript((secret) => localStorage.setItem(`warren-session:${secret}`, 0), admin);
const page = await context.newPage();
const errors = [];
page.on('pageerror', (error) => errors.push(error.message));

const main = page.getByRole('main');
const dialog = page.getByRole('dialog');
const button = (scope, name) => scope.getByRole('button', { name, exact: true });
const rows = (table) => main.getByRole('table', { name: table, exact: true }).locator('tbody tr');
const open = (name) => page.getByRole('navigation', { name: 'Main' }).getByRole('link', { name, exact: true }).click();

async function api(method, path, data) {
  const headers = { authorization: `Bearer ${admin}` };
  const response = await page.request.fetch(`${url}/v1/${path}`, { method, data, headers, timeout: 90_000 });
  assert.ok(response.ok(), `${method} ${path}: ${await response.text()}`);
  return response.json();
}

async function search(text) {
  await page.getByLabel('Find anything').fill(text);
  await page.getByLabel('Find anything').press('Enter');
}

// Waits until `table` has exactly one row, and that row has `text`.
async function expectOnlyRow(table, text) {
  await rows(table).first().filter({ hasText: text }).waitFor();
  await rows(table).nth(1).waitFor({ state: 'detached' });
}

const testResult = async () => (await api('POST', `groups/${CUSTOMER}%2Fplant/resources/orders/test`, {})).results[0].result;

const numbers = Array.from({ length: CUSTOMERS - 1 }, (_, number) => number);
await Promise.all(Array.from({ length: 8 }, async () => {
  while (numbers.length) await api('POST', 'customers', { name: `customer-${numbers.pop()}` });
}));
assert.equal((await api('GET', 'customers?page_size=1')).total_size, CUSTOMERS);

// A part of a name finds each kind of object.
await page.goto(`${url}/console/`);
await search('rders');
await expectOnlyRow('Resources', `${CUSTOMER}/plant`);
await search('ant-1');
await expectOnlyRow('Agents', 'plant-1');
await search('customer-');
await main.getByRole('link', { name: `View all ${CUSTOMERS - 1}` }).waitFor();
await search('WIND');
await expectOnlyRow('Groups', `${CUSTOMER}/plant`);
await rows('Customers').getByRole('link', { name: CUSTOMER }).click();

// The lock takes effect, is listed, and can be removed.
await button(main, 'Lock').click();
await dialog.getByLabel('Reason').fill('INC-42');
await button(dialog, 'Lock').click();
await main.getByText(/Locked by admin.*INC-42/).waitFor();
assert.notEqual(await testResult(), 'ok');
await checkAccessibility(page, 'locked customer');
await open('Customers');
await main.getByLabel('Status').selectOption('Locked');
await expectOnlyRow('Customers', CUSTOMER);
await open('Locks');
await expectOnlyRow('Locks', 'INC-42');
await rows('Locks').getByRole('link', { name: CUSTOMER }).click();
await button(main, 'Unlock').click();
await button(dialog, 'Unlock').click();
await button(main, 'Lock').waitFor();
assert.deepEqual((await api('GET', 'locks')).locks, []);

// Filters leave only what is broken.
await open('All resources');
await rows('Resources').filter({ hasText: 'orders' }).getByText('Healthy').waitFor();
assert.equal(await testResult(), 'ok');
await main.getByLabel('Unhealthy only').check();
await expectOnlyRow('Resources', 'gone');
await open('Agents');
await rows('Agents').getByText('127.0.0.1').waitFor();
await main.getByLabel('Status').selectOption('Offline');
await main.getByText('No agents match these filters.').waitFor();
console.log('kill the agent');
await expectOnlyRow('Agents', 'plant-1');
await open('Customers');
await main.getByLabel('Unhealthy only').check();
await expectOnlyRow('Customers', CUSTOMER);

// The customer's page counts the outage.
await rows('Customers').getByRole('link', { name: CUSTOMER }).click();
await rows('Latest outages').filter({ hasText: '0 of 1 agent available' }).getByText(/so far/).waitFor();
assert.ok(parseFloat(await rows('Availability').getByText(/%$/).innerText()) < 100);
await checkAccessibility(page, 'customer with an outage');
if (process.env.PICTURE) await page.screenshot({ path: process.env.PICTURE, fullPage: true });

// Updates can be held, and a version without a release is refused.
await open('Updates');
await button(main, 'Hold updates').click();
await dialog.getByLabel('Groups').fill(`${CUSTOMER}/plant`);
await button(dialog, 'Hold').click();
await expectOnlyRow('Groups with their own version', 'Held');
await button(main, 'Set version').click();
await dialog.getByLabel(/^Version/).fill('9.9.9');
await button(dialog, 'Set version').click();
await dialog.getByText(/9\.9\.9/).waitFor();

assert.deepEqual(errors, []);
await browser.close();
