// Tests multiple tabs, XSS, pagination, CSRF, customer scoping and translation: `node edge_cases.mjs URL TOKEN`.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { launchChromium } from './chromium.mjs';

const [url, admin] = process.argv.slice(2);
const PAGES = ['', 'groups', 'groups/site', 'sessions', 'callers', 'notifications', 'audit'];
const button = (page, name) => page.getByRole('button', { name, exact: true });

async function signedInContext(browser, token, options) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, ...options });
  context.setDefaultTimeout(90_000);
  await context.addInitScript((secret) => localStorage.setItem(`warren-session:${secret}`, 0), token);
  return context;
}

async function visit(page, at) {
  await page.goto('about:blank');
  await page.goto(`${url}/console/#/${at}`);
  await page.waitForFunction(() => document.querySelector('h1') && !document.querySelector('[aria-busy]'));
  return page;
}

const browser = await launchChromium();

// A change in one tab appears in another.
{
  const context = await signedInContext(browser, admin);
  const first = await visit(await context.newPage(), 'groups');
  const second = await visit(await context.newPage(), 'groups');
  await button(first, 'Create group').click();
  await first.getByLabel(/^Name/).fill('from-another-tab');
  await button(first, 'Create').click();
  await second.getByRole('link', { name: 'from-another-tab' }).waitFor();
  await context.close();
}

// Bypass the Content Security Policy, which would mask an XSS bug.
const page = await (await signedInContext(browser, admin, { bypassCSP: true })).newPage();
const post = (what, data) => page.request.post(`${url}/v1/${what}`, { data, headers: { authorization: `Bearer ${admin}` } });

// Names cannot contain markup. Where a rejected name is displayed, as in the audit log, it is escaped.
const script = '<img src=x onerror="document.title=1">';
const named = { customers: {}, groups: {}, users: { role: 'viewer' }, callers: { allow: ['site/*'] }, 'groups/site/resources': { target: '127.0.0.1:9' } };
for (const [what, rest] of Object.entries(named)) assert.equal((await post(what, { name: script, ...rest })).status(), 400, what);
const secret = `${url}/v1/groups/site/secrets/${encodeURIComponent(script)}`;
const refused = await page.request.put(secret, { data: { sealed_value: 'x' }, headers: { authorization: `Bearer ${admin}` } });
assert.match(await refused.text(), /invalid name/);
assert.ok((await post('groups/site/resources', { name: 'vault', target: '127.0.0.1:9', type: 'http', description: script })).ok());
for (const at of ['audit', `groups/${encodeURIComponent(script)}`, 'groups/site/resources']) {
  await (await visit(page, at)).getByText(script).first().waitFor({ state: 'attached' });
  assert.equal(await page.locator('[onerror]').count(), 0, at);
}
await button(page, 'Connect vault').click();
await page.getByText(/\| curl .* https:.*:\d+\/$/).waitFor();
await (await visit(page, `sessions/${encodeURIComponent(script)}`)).getByText('Session not found').waitFor();
assert.equal(await page.locator('[onerror]').count(), 0, 'a session ID');

// Long lists can be paged forward and back.
for (let number = 0; number < 50; number += 1) await post('groups', { name: `more-${number}` });
const links = (await visit(page, 'groups')).getByRole('table', { name: 'Groups' }).getByRole('link');
const firstPage = await links.allTextContents();
await button(page, 'Next').click();
await button(page, 'Previous').waitFor();
const secondPage = await links.allTextContents();
// Groups are sorted by health and then by name. The others have no agents, so `site` is last whatever its health.
const repeated = secondPage.filter((name) => firstPage.includes(name));
assert.deepEqual([firstPage.length, secondPage.length, repeated], [50, 2, []], `${firstPage} then ${secondPage}`);
await button(page, 'Previous').click();
await links.nth(49).waitFor();
for (let number = 10; number <= 60; number += 1) await post('callers', { name: `etl-${number}`, allow: ['site/vault'] });
await button(await visit(page, 'callers'), 'Next').click();
await button(page, 'Actions for etl-60').waitFor();
await page.getByLabel('Search').fill('etl-3');
await button(page, 'Actions for etl-30').waitFor();
assert.equal(await page.locator('tbody tr').count(), 10);

// Another origin cannot frame the console, or read or write through the API.
const site = createServer((_, response) => response.setHeader('content-type', 'text/html').end(`<iframe src="${url}/console/"></iframe>`));
await once(site.listen(0, '127.0.0.1'), 'listening');
const victim = await visit(await (await signedInContext(browser, admin)).newPage(), 'groups');
await victim.goto(`http://127.0.0.1:${site.address().port}/`);
assert.match(await victim.frames()[1].evaluate(() => location.href), /^chrome-error:/);
const send = (options) => victim.evaluate(([to, how]) => fetch(to, how).then(() => {}), [`${url}/v1/groups`, options]);
await send({ method: 'POST', mode: 'no-cors', credentials: 'include', body: '{"name": "forged"}' }).catch(() => {});
await assert.rejects(send({ headers: { authorization: `Bearer ${admin}` } }));
assert.ok((await post('groups', { name: 'forged' })).ok(), 'the name is still free');
site.close();

// A viewer scoped to one customer sees no other customer's data.
await post('customers', { name: 'acme' });
await post('groups', { name: 'plant', customer: 'acme' });
assert.ok((await post('callers', { name: 'vault-etl', allow: ['site/vault'] })).ok());
const { token } = await (await post('users', { name: 'ann', role: 'viewer', customer: 'acme' })).json();
const ann = await (await signedInContext(browser, token)).newPage();
for (const at of PAGES) assert.doesNotMatch(await (await visit(ann, at)).content(), /vault|forged|agent-1/, at);
await (await visit(ann, 'groups')).getByText('acme/plant').waitFor();

// With a complete translation, no English remains in headings, labels or buttons.
const translated = await (await signedInContext(browser, admin, { locale: 'de-CH' })).newPage();
const body = 'export const LANGUAGES = { de: new Proxy({}, { get: (_, text) => `«${text}»` }) };';
await translated.route('**/languages.js', (route) => route.fulfill({ contentType: 'text/javascript', body }));
for (const at of PAGES) {
  const texts = await (await visit(translated, at)).locator('h1, h2, th, label, button, nav a, .card-header p, time, .badge').allTextContents();
  const isTranslated = (text) => !/[a-z]/i.test(text.replace(/«.*»/s, '').replaceAll(/site|agent-1/g, ''));
  assert.deepEqual(texts.filter((text) => !isTranslated(text)), [], at);
}
await browser.close();
