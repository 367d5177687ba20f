// The browser tab that all steps share, and shorthands for using it.

import { launchChromium } from '../chromium.mjs';
import { TIMEOUT_MS } from './harness.mjs';

export const browser = await launchChromium();
// The browser does not trust the gateway's CA.
const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1440, height: 900 } });
export const page = await context.newPage();
page.setDefaultTimeout(TIMEOUT_MS);

// Uncaught exceptions and violations of the Content Security Policy.
export const pageErrors = [];
page.on('pageerror', (error) => pageErrors.push(error.stack));
page.on('console', (message) => /Content Security Policy/.test(message.text()) && pageErrors.push(message.text()));

// The URL and body of every request that the page has sent.
export const sentRequests = [];
page.on('request', (sent) => sentRequests.push(`${sent.url()} ${sent.postData() ?? ''}`));

export const main = page.getByRole('main');
// The dialog on top.
export const dialog = page.getByRole('dialog').last();

export const click = (scope, name) => scope.getByRole('button', { name, exact: true }).first().click();
export const follow = (scope, name) => scope.getByRole('link', { name, exact: true }).first().click();
export const input = (scope, label) => scope.getByLabel(label, { exact: true });
export const row = (scope, name) =>
  scope.getByRole('row').filter({ has: page.getByText(name, { exact: true }) }).first();
export const openTab = (name) => main.locator('nav.tabs').getByRole('link', { name }).click();

// Fills in fields by their labels. `true` checks a box or a radio button, and an array selects an option.
export async function fill(scope, fields) {
  for (const [label, value] of Object.entries(fields)) {
    if (typeof value === 'boolean') await input(scope, label).setChecked(value);
    else if (Array.isArray(value)) await input(scope, label).selectOption({ label: value[0] });
    else await input(scope, label).fill(value);
  }
}

// Selects a button of the dialog on top, and waits until that dialog has closed.
export async function closeWith(name) {
  const closing = await dialog.elementHandle();
  await click(dialog, name);
  await page.waitForFunction((element) => !element.isConnected, closing);
}

// Selects an item in the menu of an agent, a resource or a secret.
export async function choose(subject, item) {
  await click(main, `Actions for ${subject}`);
  await page.getByRole('menuitem', { name: item, exact: true }).click();
}
