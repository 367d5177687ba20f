// An operator's whole job, done in the console: `node operator.mjs SETTINGS`. Run by `scenarios/api/console_operator.rs`.

import assert from 'node:assert/strict';
import { browser, page, pageErrors, sentRequests } from './operator/browser.mjs';
import { editConfig, editResources, editSecrets } from './operator/editing.mjs';
import { killAgent, operateAgents, replaceAgent, underLoad } from './operator/failover.mjs';
import { checkSealingVectors } from './operator/sealing.mjs';
import { API_KEY, DATABASE_PASSWORD, addAgents, addResources, connectClients, createGroup } from './operator/setup.mjs';

// Logs each step with its start time, which shows where a failed run was.
function step(action, ...parameters) {
  console.error(`${process.uptime().toFixed(1)} s: ${action.name}`);
  return action(...parameters);
}

try {
  await step(createGroup);
  await step(checkSealingVectors, page);
  const siteKey = await step(addAgents);
  await step(addResources);
  const query = await step(connectClients);
  await underLoad(query, async () => {
    await step(killAgent);
    await step(replaceAgent, siteKey);
    await step(operateAgents);
  });
  assert.equal(await query('SELECT 1'), '1\n');
  await step(editResources);
  await step(editSecrets);
  await step(editConfig);
  const plaintexts = [siteKey, DATABASE_PASSWORD, API_KEY];
  assert.deepEqual(sentRequests.filter((sent) => plaintexts.some((text) => sent.includes(text))), []);
  assert.deepEqual(pageErrors, []);
} catch (error) {
  console.error(error, pageErrors, await page.locator('body').innerText());
  process.exitCode = 1;
}
await browser.close();
// The harness keeps stdin open.
process.exit();
