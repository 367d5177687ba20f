// An agent dies under load and is replaced, and the operator uses the other agent actions.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { choose, click, closeWith, dialog, fill, main, openTab, page, row } from './browser.mjs';
import { eventually, installAgent, request } from './harness.mjs';

const QUERY_PAUSE_MS = 200;

const waitForStatus = (scope, name, status) => row(scope, name).getByText(status, { exact: true }).first().waitFor();

// Runs `steps` while a client keeps sending queries. A query that is running on an agent when it dies may fail.
export async function underLoad(query, steps) {
  let isRunning = true;
  const load = (async () => {
    while (isRunning) await Promise.all([query('SELECT 1').catch(() => {}), sleep(QUERY_PAUSE_MS)]);
  })();
  await steps();
  isRunning = false;
  await load;
}

export async function killAgent() {
  await openTab('Overview');
  const tunnels = main.locator('.edges').first();
  const legend = main.getByRole('list', { name: 'Throughput by agent' });
  const waitForTraffic = async (name) => {
    await tunnels.locator(`.up[data-agent="${name}"]:not([data-rate="0"])`).waitFor({ state: 'attached' });
    await legend.locator(`[data-series="${name}"]:not([data-value="0"])`).waitFor();
  };
  for (const name of ['agent-1', 'agent-2', 'agent-3']) await waitForTraffic(name);

  await request('kill', 'agent-2');
  // Rates are averages over several seconds. Once agent-2's is zero, the others' traffic is from after its death.
  await tunnels.locator('.down[data-agent="agent-2"][data-rate="0"]').waitFor({ state: 'attached' });
  await legend.locator('[data-series="agent-2"][data-value="0"]').waitFor();
  for (const name of ['agent-1', 'agent-3']) await waitForTraffic(name);
  await main.locator('.plot .marker.bad').first().waitFor({ state: 'attached' });
  await click(main, 'View data Throughput by agent');
  await dialog.getByRole('cell', { name: 'agent-2 went offline' }).first().waitFor();
  await closeWith('Done');
}

export async function replaceAgent(siteKey) {
  await openTab('Agents');
  await waitForStatus(main, 'agent-2', 'Offline');
  await choose('agent-2', 'Replace');
  await fill(dialog, { 'Existing site key': `wsk_${'A'.repeat(43)}` });
  await click(dialog, 'Create install command');
  await dialog.getByText('This is not the key').waitFor();
  await dialog.getByText('Token options').click();
  await fill(dialog, { 'Existing site key': siteKey, 'Require approval': true });
  await click(dialog, 'Create install command');
  await installAgent(await dialog.getByRole('tabpanel').locator('pre').textContent(), 'agent-4');
  await click(dialog, 'Approve agent-4');
  await closeWith('Approve');
  await waitForStatus(dialog, 'agent-4', 'Active');
  await click(dialog, 'Revoke agent-2');
  const confirmation = page.getByRole('dialog', { name: 'Revoke agent agent-2?' });
  await click(confirmation, 'Revoke');
  // The removal takes three commits. If they exceed the request's timeout, the gateway finishes it afterward.
  await eventually(async () => {
    if (await confirmation.getByText('The gateway will keep trying').isVisible()) await closeWith('Done');
    assert.equal(await confirmation.count(), 0);
  });
  await closeWith('Done');
  await row(main, 'agent-2').waitFor({ state: 'detached' });
  await main.getByText('Healthy', { exact: true }).first().waitFor();
}

export async function operateAgents() {
  await choose('agent-3', 'Drain');
  await waitForStatus(main, 'agent-3', 'Draining');
  await choose('agent-3', 'Enable');
  await waitForStatus(main, 'agent-3', 'Active');

  await choose('agent-3', 'Set weight and tier');
  await fill(dialog, { Weight: '50', Tier: '1' });
  await closeWith('Save');
  await eventually(async () => {
    const { members } = await request('warren', 'groups', 'status', 'acme/plant');
    const { weight, tier } = members.find(({ name }) => name === 'agent-3');
    assert.deepEqual({ weight, tier }, { weight: 50, tier: 1 });
  });
}
