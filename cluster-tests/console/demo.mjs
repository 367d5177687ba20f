// Opens the sign-in link that `warren demo --target` prints: `node demo.mjs LINK`.

import assert from 'node:assert/strict';
import { launchChromium } from './chromium.mjs';

const link = new URL(process.argv[2]);
const token = link.hash.slice('#token='.length);
const args = ['--no-proxy-server', '--host-resolver-rules=MAP gateway.example 127.0.0.1'];
const browser = await launchChromium(...args);
const context = await browser.newContext({ ignoreHTTPSErrors: true });
context.setDefaultTimeout(90_000);
const requested = [];
context.on('request', (request) => requested.push(request.url().split('#')[0], request.headers().referer ?? ''));

async function open(url) {
  const page = await context.newPage();
  await page.goto(url);
  return page;
}

const page = await open(link.href);
const groupLink = page.getByRole('table', { name: 'Groups' }).getByRole('link', { name: 'demo', exact: true });
await groupLink.waitFor();
assert.equal(page.url(), `${link.origin}/console/`);
await groupLink.click();
await page.getByRole('link', { name: /^service/ }).waitFor();
await page.goBack();
assert.equal(page.url(), `${link.origin}/console/`);

// All tabs share the session, so end it first.
await page.getByRole('button', { name: 'Sign out' }).click();
await page.getByRole('button', { name: 'Sign in' }).waitFor();

// An invalid token shows an error. Pasting the real link into the same tab only changes the fragment, and still signs in.
const retried = await open(`${link.origin}/console/#token=wrn_guess`);
await retried.getByRole('alert').getByText(/token/i).waitFor();
await retried.goto(link.href);
await retried.getByRole('heading', { name: 'Overview' }).waitFor();
assert.equal(new URL(retried.url()).hash, '');

// On any other host, the token is removed and ignored.
const remote = await open(link.href.replace(link.hostname, 'gateway.example'));
await remote.getByRole('button', { name: 'Sign in' }).waitFor();
assert.equal(new URL(remote.url()).hash, '');
assert.equal(await remote.evaluate(() => localStorage.length), 0);

assert.deepEqual(requested.filter((url) => url.includes(token)), []);
await browser.close();
