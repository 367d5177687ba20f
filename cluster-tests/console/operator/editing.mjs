// Changing a site: the other types of resources, edits, secrets and the config editor.

import assert from 'node:assert/strict';
import { checkAccessibility } from '../accessibility.mjs';
import { choose, click, closeWith, dialog, fill, follow, input, main, openTab, page, row } from './browser.mjs';
import { eventually, request, settings } from './harness.mjs';
import { saveResource, startResource } from './setup.mjs';

const cli = (...words) => request('warren', ...words, '--group', 'acme/plant');
const resourcesInConfig = async () => (await cli('config', 'get')).config.resources;

export async function editResources() {
  await openTab('Resources');
  // A port that can be unprotected has no default, and a failed test leads back to the form.
  await startResource('TCP service', { Name: 'echo', Target: 'no port' });
  assert.equal(await main.getByRole('radio', { checked: true }).count(), 0);
  await fill(main, { 'Anyone who can reach the port': true });
  await main.getByText('Warren will not authenticate clients').waitFor();
  await click(main, 'Create and test');
  await input(main, 'Target').and(main.locator('[aria-invalid]')).fill(settings.refusing);
  await click(main, 'Create and test');
  await main.getByText('Agents that connected: 0 of 3').waitFor();
  await click(main, 'Edit settings');
  await fill(main, { Target: settings.echo });
  await saveResource('Save and test');

  // The form shows neither of these settings, and saving it must not lose them.
  await cli('resources', 'update', 'echo', '--when-down', 'accept', '--resume-timeout', '7s',
    '--target', settings.echo, '--target', settings.refusing);
  const before = (await resourcesInConfig()).echo;
  await choose('echo', 'Edit');
  await fill(main, { Target: settings.http });
  await saveResource('Save and test');
  assert.deepEqual((await resourcesInConfig()).echo, { ...before, target: settings.http });

  // The same for a setting inside an object that the API replaces as a whole, and for a line break.
  await cli('resources', 'create', 'people', '--target', settings.refusing, '--description', 'Two\nlines',
    '--ldap', 'user=cn=old,password=secret:unset,implicit_tls=on');
  const { people } = await resourcesInConfig();
  await choose('people', 'Edit');
  await fill(main, { 'Bind DN': 'cn=new' });
  await click(main, 'Save and test');
  await follow(main, 'Done');
  assert.deepEqual((await resourcesInConfig()).people, { ...people, ldap: { ...people.ldap, user: 'cn=new' } });
  await choose('people', 'Delete');
  await closeWith('Delete');
  await main.getByText('people', { exact: true }).first().waitFor({ state: 'detached' });
}

export async function editSecrets() {
  await openTab('Secrets');
  await row(main, 'orders-password').getByRole('link', { name: 'orders' }).waitFor();
  const editPins = (edit) => page.evaluate(edit, 'warren-site-keys');

  // A browser that has not seen the key asks to confirm it, and one that has seen another key does not offer that.
  await editPins((key) => localStorage.setItem(key, localStorage.getItem(key).replace('wsp_', 'wsp_other')));
  await click(main, 'Add secret');
  await dialog.getByText('has changed since you confirmed it').waitFor();
  await input(dialog, 'Public site key').waitFor();
  await closeWith('Cancel');
  await editPins((key) => localStorage.removeItem(key));
  await click(main, 'Add secret');
  await fill(dialog, { Name: 'spare', Value: 'unused', 'Allowed servers': 'db.corp:5432' });
  assert.equal(await dialog.locator('form').evaluate((form) => form.checkValidity()), false);
  await fill(dialog, { 'The fingerprint matches': true });
  await closeWith('Encrypt and save');
  await choose('spare', 'Delete');
  await closeWith('Delete');
  await row(main, 'spare').waitFor({ state: 'detached' });

  await page.evaluate(() => Object.defineProperty(crypto, 'subtle', { value: undefined, configurable: true }));
  await click(main, 'Add secret');
  await dialog.getByText('WebCrypto is unavailable').waitFor();
  await closeWith('Close');
  await page.evaluate(() => delete crypto.subtle);
}

export async function editConfig() {
  await openTab('Config');
  const editor = main.getByRole('textbox', { name: 'Configuration' });
  const original = await editor.inputValue();
  const revision = /\d+/.exec(await main.getByText(/^Revision \d+$/).textContent())[0];
  const line = original.split('\n').findIndex((text) => text.includes('round_robin')) + 1;
  await editor.fill(original.replace('round_robin', 'fastest'));
  await main.getByRole('button', { name: `Line ${line}`, exact: true }).waitFor();
  await main.locator(`.editor-lines > :nth-child(${line})[data-error]`).waitFor();
  await checkAccessibility(page, 'config');

  await editor.fill(original.replace('round_robin', 'sticky'));
  await cli('resources', 'update', 'echo', '--description', 'Changed meanwhile');
  await click(main, 'Review and save');
  await dialog.locator('ins').waitFor();
  const changes = await dialog.locator('del, ins').allTextContents();
  assert.deepEqual(changes.map((text) => text.replace(/\s+/g, ' ')), ['- policy: round_robin ', '+ policy: sticky ']);
  await closeWith('Save');
  await main.getByText('They have been merged into your text').waitFor();
  assert.equal((await resourcesInConfig()).orders.policy, 'round_robin');
  await click(main, 'Review and save');
  await dialog.locator('ins').waitFor();
  await closeWith('Save');
  const { orders, echo } = await resourcesInConfig();
  assert.deepEqual([orders.policy, echo.description], ['sticky', 'Changed meanwhile']);

  await main.getByRole('row').filter({ hasText: 'Current' }).getByText('Changed orders').waitFor();
  await click(main, `Roll back to revision ${revision}`);
  await closeWith('Roll back');
  await eventually(async () => assert.equal(await editor.inputValue(), original));
}
