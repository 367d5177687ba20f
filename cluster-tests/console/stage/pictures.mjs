// Takes the pictures of the console for the README and the documentation.

import { setTimeout as sleep } from 'node:timers/promises';
import { openConsole } from './browser.mjs';
import { groupPath } from './deployment.mjs';
import { INCIDENTS } from './incidents.mjs';

const GROUP = 'acme/ohio-plant';
const WIDTH = 1440;

// Plays a failover, a config change and a drain over `minutes`, so that the charts have something to show.
export async function recordHistory(deployment, minutes) {
  const setState = (state) => deployment.api('PUT', 'agents/ohio-3/admin-state', { admin_state: state });
  const idle = () => {};
  const steps = [
    idle,
    idle,
    () => deployment.agents.get('ohio-2').kill('SIGKILL'),
    () => deployment.startAgent('ohio-2'),
    () => deployment.api('PATCH', groupPath(GROUP, 'resources', 'erp'), { description: 'Production ERP' }),
    () => setState('draining'),
    () => setState('enabled'),
    idle,
  ];
  for (const step of steps) {
    await sleep(minutes * 60_000 / steps.length);
    await step();
  }
}

// Writes console-NAME.png files to `directory`.
export async function takePictures(deployment, directory) {
  const { browser, page } = await openConsole(deployment, { colorScheme: 'light' });
  const open = (route) => page.goto(`${deployment.url}/console/#/${route}`);
  async function capture(name, height, ready) {
    await page.setViewportSize({ width: WIDTH, height });
    await ready.first().waitFor();
    await page.waitForFunction(() => !document.querySelector('[aria-busy]'));
    await page.mouse.move(0, 0);
    await page.screenshot({ path: `${directory}/console-${name}.png` });
  }
  await capture('overview', 660, page.getByText('online'));
  await open(groupPath(GROUP));
  await capture('group', 1030, page.locator('.plot'));
  await open(groupPath(GROUP, 'config'));
  await capture('config', 765, page.locator('.editor'));

  await INCIDENTS['wrong-password'].stage(deployment);
  await open(groupPath(INCIDENTS['wrong-password'].group));
  await capture('problem', 640, page.getByText('password authentication failed'));
  await open('sessions?view=failed&outcome=login_failed');
  await page.getByRole('table', { name: 'Sessions' }).getByRole('link').first().click();
  await capture('session', 640, page.getByRole('heading', { name: /^Session / }));

  await open(groupPath('initech/austin', 'agents'));
  await page.getByRole('button', { name: 'Add agent' }).click();
  await page.getByLabel('No key').check();
  await page.getByRole('button', { name: 'Create install command' }).click();
  await capture('agent', 800, page.getByRole('tab', { name: 'Docker' }));
  await browser.close();
}
