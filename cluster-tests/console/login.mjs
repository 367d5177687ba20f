// Tests console SSO in a browser. See identity_provider.mjs for the arguments.

import assert from 'node:assert/strict';
import { chromium } from 'playwright-core';
import { requestAction, stopProvider, url } from './identity_provider.mjs';

const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium', args: ['--no-sandbox'] });
const sso = 'Sign in with SSO';

// Each user gets a separate browser context.
async function signIn(name) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true });
  const page = await context.newPage();
  page.setDefaultTimeout(30_000);
  await page.goto(url);
  await page.getByRole('link', { name: sso }).click();
  await page.locator('[name=login]').fill(name);
  await page.locator('[name=password]').fill('any');
  await page.locator('[type=submit]').click();
  await page.getByRole('button', { name: 'Continue' }).click();
  return page;
}

const bob = await signIn('bob');
await bob.getByText(/no role is assigned to .*bob@example.com`/i).waitFor();
assert.equal(new URL(bob.url()).search, '');

const ann = await signIn('ann');
await ann.getByRole('heading', { name: 'Groups' }).waitFor();
assert.equal(new URL(ann.url()).search, '');
assert.deepEqual(await ann.context().cookies(url), []);
await ann.getByRole('link', { name: 'Callers', exact: true }).click();
await ann.getByRole('button', { name: 'Create caller' }).click();
await ann.getByLabel('Name').fill('etl');
await ann.getByLabel('Allowed resources').fill('site/*');
await ann.getByRole('button', { name: 'Create', exact: true }).click();
await ann.getByText('wrn_').waitFor();
await ann.getByRole('button', { name: 'Done' }).click();

// An unsolicited callback, as another site could forge, is rejected.
await bob.goto(`${url}/console/signed-in?code=guess&state=guess&error=call-us`);
await bob.getByText('was started in another browser').waitFor();
assert.equal(await bob.getByText('call-us').count(), 0);

// Signing out invalidates the token on the server.
const token = await ann.evaluate(() => sessionStorage.getItem('warren-token'));
const apiStatus = () => ann.evaluate((bearer) => fetch('/v1/groups', { headers: { authorization: `Bearer ${bearer}` } }).then(({ status }) => status), token);
assert.equal(await apiStatus(), 200);
const me = await ann.evaluate((bearer) => fetch('/v1/whoami', { headers: { authorization: `Bearer ${bearer}` } }).then((response) => response.json()), token);
assert.deepEqual([me.sso, me.user.role, me.user.group, typeof me.token_expire_time], [true, 'operator', 'site', 'string']);
await ann.getByRole('button', { name: 'Sign out' }).click();
await ann.getByRole('link', { name: sso }).waitFor();
while (await apiStatus() !== 401);
await ann.getByRole('link', { name: sso }).click();
await ann.getByRole('heading', { name: 'Groups' }).waitFor();

await requestAction('end the session');
await ann.getByText('Your session has expired').waitFor();
await ann.getByRole('link', { name: sso }).waitFor();

await requestAction('take a wrong secret');
await ann.getByRole('link', { name: sso }).click();
await ann.getByText('check `oidc.client_id` and `oidc.client_secret_file`').waitFor();
await browser.close();
stopProvider();
