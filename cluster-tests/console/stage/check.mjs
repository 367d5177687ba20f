// Checks that the console names the cause of each incident one click from the overview, and can recover a group.

import { openConsole } from './browser.mjs';
import { INCIDENTS } from './incidents.mjs';

export async function checkIncidents(deployment) {
  const { browser, page } = await openConsole(deployment);
  const problem = (text) => page.locator('.problems > li').filter({ hasText: text }).first();
  async function diagnose({ group, cause }) {
    await page.getByRole('navigation', { name: 'Main' }).getByRole('link', { name: 'Overview' }).click();
    await problem(`${group}: `).getByRole('link', { name: 'Diagnose' }).click();
    await page.getByRole('heading', { name: group }).waitFor();
    return problem(cause).innerText();
  }
  for (const [name, incident] of Object.entries(INCIDENTS)) {
    console.log(`${name}: ${(await diagnose(incident)).replaceAll(/\n+/g, ' | ')}`);
  }
  await diagnose(INCIDENTS['lost-quorum']);
  await page.getByRole('link', { name: 'Recovery options' }).click();
  await page.getByRole('button', { name: 'Recover group' }).click();
  await page.getByRole('button', { name: 'Recover', exact: true }).click();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await page.getByRole('button', { name: 'Recover group' }).waitFor({ state: 'detached' });
  await browser.close();
}
