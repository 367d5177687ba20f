// Tests console SSO in a browser. See identity_provider.mjs for the arguments.

import assert from 'node:assert/strict';
import { launchChromium } from './chromium.mjs';
import { gate, groups, requestAction, stopProvider, url } from './identity_provider.mjs';

const browser = await launchChromium();
const sso = 'Sign in with SSO';
const waitUntilSignedIn = (page) => page.getByRole('button', { name: 'Sign out' }).waitFor();
const signInCookies = async (page) => (await page.context().cookies(url)).filter(({ name }) => name.includes('warren'));

// Each user gets a separate browser context.
async function signIn(name) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true });
  context.setDefaultTimeout(90_000);
  const page = await context.newPage();
  await page.goto(`${url}/console#/callers`);
  await page.getByRole('link', { name: sso }).click();
  await page.locator('[name=login]').fill(name);
  await page.locator('[name=password]').fill('any');
  await page.locator('[type=submit]').click();
  await page.getByRole('button', { name: 'Continue' }).click();
  return page;
}

const bob = await signIn('bob');
await bob.getByText(/no role is assigned to .*bob@example.com/i).waitFor();
assert.equal(bob.url(), `${url}/console/#/callers`);
assert.equal(await bob.getByText('admin.token').count(), 0);

const ann = await signIn('ann');
await waitUntilSignedIn(ann);
assert.equal(ann.url(), `${url}/console/#/callers`);
assert.deepEqual(await signInCookies(ann), []);
const storedToken = async () => (await ann.evaluate(() => Object.keys(localStorage).join())).match(/wrn_[\w-]+/)[0];
const callApi = (token, path, data) => ann.request.fetch(`${url}/v1/${path}`, {
  method: data ? 'POST' : 'GET', headers: { authorization: `Bearer ${token}` }, data,
});
const token = await storedToken();
assert.equal((await callApi(token, 'callers', { name: 'etl', allow: ['site/*'] })).status(), 201);

// An unsolicited callback, as another site could forge, is rejected.
await bob.goto(`${url}/console/signed-in?code=guess&state=guess&error=call-us`);
await bob.getByText('was started in another browser').waitFor();
assert.equal(await bob.getByText('call-us').count(), 0);

// Signing out invalidates the token on the server.
const me = await (await callApi(token, 'whoami')).json();
assert.deepEqual([me.sso, me.user.role, me.user.group, typeof me.token_expire_time], [true, 'operator', 'site', 'string']);
await ann.getByRole('button', { name: 'Sign out' }).click();
await ann.getByRole('link', { name: sso }).waitFor();
while ((await callApi(token, 'whoami')).status() !== 401);
await bob.context().close();

// Ten tabs start to sign in, and then all finish at once. Each returns to its own page, which is always the console's.
const pages = ['//evil.example', '"><meta http-equiv=refresh>', ...Array.from({ length: 8 }, (_, n) => `help?tab=${n}`)];
const tabs = [];
gate.isHolding = true;
for (const page of pages) {
  tabs.push(await ann.context().newPage());
  await tabs.at(-1).goto(`${url}/console/login?${new URLSearchParams({ page })}`);
}
assert.equal((await signInCookies(ann)).length, pages.length);
gate.isHolding = false;
const responses = await Promise.all(tabs.map((tab) => tab.reload()));
assert.deepEqual(responses.map((response) => response.status()), pages.map(() => 200));
// The first tab was waiting at the sign-in page, and follows.
await Promise.all([ann, ...tabs].map(waitUntilSignedIn));
assert.deepEqual(tabs.map((tab) => tab.url()), pages.map((page) => new URL(`${url}/console/#/${page}`).href));
assert.deepEqual(await signInCookies(ann), []);

// The session that the tabs agree on is valid, so a new tab is signed in. Its end then reaches them all.
tabs.push(await ann.context().newPage());
await tabs.at(-1).goto(`${url}/console/#/help`);
await Promise.all([ann, ...tabs].map(waitUntilSignedIn));
await requestAction('end the session');
await Promise.all([ann, ...tabs].map((tab) => tab.getByText('Your session has expired').waitFor()));

// A sign-in that is denied because the user has lost the role also ends that user's earlier session.
await Promise.all(tabs.map((tab) => tab.close()));
await ann.getByRole('link', { name: sso }).click();
await waitUntilSignedIn(ann);
const earlierToken = await storedToken();
groups.ann = ['staff'];
assert.equal((await ann.goto(`${url}/console/login`)).status(), 403);
assert.equal((await callApi(earlierToken, 'whoami')).status(), 401);
await ann.getByRole('link', { name: sso }).waitFor();

await requestAction('take a wrong secret');
await ann.getByRole('link', { name: sso }).click();
await ann.getByText('check oidc.client_id and oidc.client_secret_file').waitFor();
await browser.close();
stopProvider();
