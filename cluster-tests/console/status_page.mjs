// Tests the local status pages of two agents, including during a gateway outage: `node status_page.mjs PAGE PAGE`.
// The script requests actions from the test harness on stdout, one per line.

import assert from 'node:assert/strict';
import { launchChromium } from './chromium.mjs';
import { checkAccessibility } from './accessibility.mjs';

const [own, other] = process.argv.slice(2);
const browser = await launchChromium();
const errors = [];

// The page loads completely with the Content Security Policy enforced.
const page = await (await browser.newContext()).newPage();
page.on('pageerror', (error) => errors.push(error.message));
page.setDefaultTimeout(30_000);
await page.goto(own);
await page.getByRole('heading', { name: 'agent-1 in group site' }).waitFor();
await page.getByText('Connected', { exact: true }).waitFor();
const row = (text) => page.getByRole('row').filter({ hasText: text });
const healthRows = page.getByRole('table', { name: 'Resource health by agent' }).getByRole('row');
await healthRows.filter({ hasText: 'echo' }).getByText('Reachable', { exact: true }).nth(1).waitFor();
await healthRows.filter({ hasText: 'gone' }).getByText(/Unstable|Unreachable/).nth(1).waitFor();
await row('agent-2').getByText('Active').waitFor();

// Exactly one agent serves the session that the harness holds open.
const count = async (at) => (await (await fetch(`${at}group`)).json()).active_sessions.length;
assert.equal(await count(own) + await count(other), 1);

console.log('kill the gateway');
await page.getByText('Disconnected', { exact: true }).waitFor();
// The failed session was attempted on at least one agent.
const failuresPage = await browser.newPage();
await failuresPage.goto((await (await fetch(`${own}group`)).json()).failed_sessions.length ? own : other);
await failuresPage.getByLabel('Failed sessions only').check();
await failuresPage.getByRole('table', { name: 'Sessions' }).getByText('refused the connection').first().waitFor();
await page.getByRole('button', { name: 'Show configuration and history' }).click();
await page.getByText(/^resources:/).waitFor();
await page.getByText(/^Revision 2 by/).click();
await page.getByText(/gone/).last().waitFor();
console.log('kill agent-2');
await row('agent-2').getByText('No response').waitFor();
await page.getByText('No quorum').waitFor();
await healthRows.filter({ hasText: 'echo' }).getByText('Unknown').waitFor();

// axe-core is an injected script, which the Content Security Policy would block.
const auditPage = await (await browser.newContext({ bypassCSP: true })).newPage();
await auditPage.goto(own);
await auditPage.getByText('Disconnected', { exact: true }).waitFor();
await checkAccessibility(auditPage, 'page of an agent');
if (process.env.PICTURE) {
  await auditPage.setViewportSize({ width: 1080, height: 700 });
  await auditPage.emulateMedia({ colorScheme: 'light' });
  await auditPage.screenshot({ path: process.env.PICTURE, fullPage: true });
}

// A request with a foreign Host header (DNS rebinding) is rejected.
const { get } = await import('node:http');
const agentUrl = new URL(own);
const status = await new Promise((done) => {
  get({ host: agentUrl.hostname, port: agentUrl.port, path: '/group', headers: { host: 'evil.example.com' } }, (response) => done(response.statusCode));
});
assert.equal(status, 403);

console.log('start the gateway');
await page.getByText('Connected', { exact: true }).waitFor();
assert.deepEqual(errors, []);
await browser.close();
