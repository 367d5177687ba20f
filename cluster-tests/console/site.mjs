// Looks at the agents' own pages, as people at the site do while the gateway is gone. `node site.mjs PAGE PAGE`, of two agents.
// What is to happen outside is said on stdout, one thing a line.

import assert from 'node:assert/strict';
import { chromium } from 'playwright-core';
import { judge } from './judge.mjs';

const [own, other] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium', args: ['--no-sandbox'] });
const errors = [];

// Under the policy that people's browsers keep to, all parts of the page load.
const page = await (await browser.newContext()).newPage();
page.on('pageerror', (error) => errors.push(error.message));
page.setDefaultTimeout(30_000);
await page.goto(own);
await page.getByRole('heading', { name: 'agent-1 in group site' }).waitFor();
await page.getByText('Connected', { exact: true }).waitFor();
const row = (text) => page.getByRole('row').filter({ hasText: text });
const reach = page.getByRole('table', { name: 'Resource health by agent' }).getByRole('row');
await reach.filter({ hasText: 'echo' }).getByText('Reachable', { exact: true }).nth(1).waitFor();
await reach.filter({ hasText: 'gone' }).getByText(/Unstable|Unreachable/).nth(1).waitFor();
await row('agent-2').getByText('Active').waitFor();

// One of the two carries the session that somebody holds open.
const count = async (at) => (await (await fetch(`${at}group`)).json()).active_sessions.length;
assert.equal(await count(own) + await count(other), 1);

console.log('kill the gateway');
await page.getByText('Disconnected', { exact: true }).waitFor();
// At least one of the two was tried for the session that failed.
const tried = await browser.newPage();
await tried.goto((await (await fetch(`${own}group`)).json()).failed_sessions.length ? own : other);
await tried.getByLabel('Failed sessions only').check();
await tried.getByRole('table', { name: 'Sessions' }).getByText('refused the connection').first().waitFor();
await page.getByRole('button', { name: 'Show configuration and history' }).click();
await page.getByText(/^resources:/).waitFor();
await page.getByText(/^Revision 2 by/).click();
await page.getByText(/gone/).last().waitFor();
console.log('kill agent-2');
await row('agent-2').getByText('No response').waitFor();
await page.getByText('No quorum').waitFor();
await reach.filter({ hasText: 'echo' }).getByText('Unknown').waitFor();

// The judge is a script from elsewhere, which the policy forbids.
const judged = await (await browser.newContext({ bypassCSP: true })).newPage();
await judged.goto(own);
await judged.getByText('Disconnected', { exact: true }).waitFor();
await judge(judged, 'page of an agent');
if (process.env.PICTURE) {
  await judged.setViewportSize({ width: 1080, height: 700 });
  await judged.emulateMedia({ colorScheme: 'light' });
  await judged.screenshot({ path: process.env.PICTURE, fullPage: true });
}

// A page from elsewhere that has its own name lead here learns nothing.
const { get } = await import('node:http');
const stranger = new URL(own);
const status = await new Promise((done) => {
  get({ host: stranger.hostname, port: stranger.port, path: '/group', headers: { host: 'evil.example.com' } }, (answer) => done(answer.statusCode));
});
assert.equal(status, 403);

console.log('start the gateway');
await page.getByText('Connected', { exact: true }).waitFor();
assert.deepEqual(errors, []);
await browser.close();
