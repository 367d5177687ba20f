// From an empty gateway to a working site: a customer, a group, three agents, three resources and a caller.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { checkAccessibility } from '../accessibility.mjs';
import { click, closeWith, dialog, fill, follow, main, openTab, page, row } from './browser.mjs';
import { eventually, installAgent, request, settings, shell } from './harness.mjs';

export const DATABASE_PASSWORD = 'only-the-site-knöws-this';
export const API_KEY = 'the-key-of-the-wiki';

export async function createGroup() {
  await page.goto(settings.url);
  await page.getByLabel('Token').fill(settings.token);
  await click(page, 'Sign in');
  await follow(page, 'Customers');
  await click(main, 'Create customer');
  await fill(dialog, { Name: 'acme' });
  await closeWith('Create');
  await main.getByText('No groups yet').waitFor();
  await click(main, 'Create group');
  await fill(dialog, { Name: 'plant', 'Expected agents': '3' });
  await closeWith('Create');
  await main.getByRole('heading', { name: 'acme/plant' }).waitFor();
}

// Returns the site key.
export async function addAgents() {
  await click(main, 'Add agent');
  await click(dialog, 'Create install command');
  const [download] = await Promise.all([page.waitForEvent('download'), click(dialog, 'Download site key')]);
  const siteKey = readFileSync(await download.path(), 'utf8').trim();
  let command;
  const programs = { Docker: 'docker run', Helm: 'helm upgrade', Windows: '.\\warren.exe', Linux: 'install_warren' };
  for (const [name, program] of Object.entries(programs)) {
    await dialog.getByRole('tab', { name }).click();
    command = await dialog.getByRole('tabpanel').locator('pre').textContent();
    assert.ok(command.includes(program) && command.includes(siteKey), command);
  }
  await dialog.getByText('Waiting for an agent').waitFor();
  const names = ['agent-1', 'agent-2', 'agent-3'];
  for (const name of names) await installAgent(command, name);
  for (const name of names) await row(dialog, name).getByText('Active', { exact: true }).waitFor();
  await checkAccessibility(page, 'agent');
  await closeWith('Done');
  return siteKey;
}

export async function startResource(type, fields) {
  await follow(main, 'Add resource');
  await main.getByRole('button', { name: type }).click();
  await fill(main, fields);
}

// Submits the resource form, and expects that every agent can connect.
export async function saveResource(button = 'Create and test') {
  await click(main, button);
  // On a busy machine, an agent can miss the test's deadline.
  await eventually(async () => {
    const result = await main.getByText('Agents that connected').textContent();
    if (!result.endsWith('3 of 3')) await click(main, 'Test again');
    assert.equal(result, 'Agents that connected: 3 of 3');
  });
  await follow(main, 'Done');
}

export async function addResources() {
  await request('sql', `CREATE ROLE app LOGIN PASSWORD '${DATABASE_PASSWORD}'`);
  await request('sql', 'CREATE DATABASE shop OWNER app');
  await openTab('Resources');
  await startResource('PostgreSQL', { Name: 'orders', Target: settings.postgres, User: 'app' });
  await main.getByText('Advanced settings').click();
  // Every agent then has traffic that can move.
  await fill(main, { 'Default database': 'shop', 'Load balancing': ['Round robin'] });
  await checkAccessibility(page, 'resource-form');
  // This browser generated the site key, so it does not ask to confirm it.
  await click(main, 'New secret');
  await fill(dialog, { Value: DATABASE_PASSWORD });
  await checkAccessibility(page, 'secret');
  await closeWith('Encrypt and save');
  await saveResource();

  await startResource('HTTP application', {
    Name: 'wiki', Target: settings.http, Authentication: ['Custom header'], 'Header name': 'x-api-key',
    'Callers with a token': true,
  });
  await click(main, 'New secret');
  await dialog.getByText('Server verification').click();
  // A file as Windows PowerShell writes it.
  const buffer = Buffer.from(`\ufeff${API_KEY}\r\n`, 'utf16le');
  await dialog.getByLabel('Or a file').setInputFiles({ name: 'key.txt', mimeType: 'text/plain', buffer });
  await fill(dialog, { 'Minimum TLS': ['No TLS required'] });
  await closeWith('Encrypt and save');
  await saveResource();

  await startResource('Folder', { Name: 'invoices', 'Name in the agents’ config file': 'invoices' });
  await saveResource();
}

// Creates a caller and runs each resource's sample command. Returns a function that runs a query.
export async function connectClients() {
  const shownCommand = () => dialog.getByRole('tabpanel').locator('pre').textContent();
  await click(main, 'Connect orders');
  const psql = await shownCommand();
  await dialog.getByRole('tab', { name: 'warren connect' }).click();
  assert.match(await shownCommand(), /^WARREN_TOKEN=\$CALLER_TOKEN warren connect acme\/plant\/orders /);
  await click(dialog, 'Create caller token');
  await fill(dialog, { Name: 'etl', 'acme/plant/wiki': true, 'acme/plant/invoices': true });
  await click(dialog, 'Create');
  const variables = { CALLER_TOKEN: await dialog.locator('[data-secret]').textContent() };
  await closeWith('Done');
  await closeWith('Done');

  const query = (sql) => shell(`${psql} -XAtc "${sql}"`, variables);
  assert.equal(await query('SELECT current_user, current_database()'), 'app|shop\n');
  const downloads = [['wiki', '', `X-Api-Key: ${API_KEY}\r\n`], ['invoices', 'may.txt', 'Total: 42']];
  for (const [name, path, expected] of downloads) {
    await click(main, `Connect ${name}`);
    const output = await shell(`${await shownCommand()}${path}`, variables);
    assert.ok(output.includes(expected), output);
    await closeWith('Done');
  }
  return query;
}
