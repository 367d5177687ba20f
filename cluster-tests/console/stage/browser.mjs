// A browser that is signed in to a staged deployment.

import { launchChromium } from '../chromium.mjs';

// Returns the browser and a page that shows the overview.
export async function openConsole({ url, token }, options) {
  const browser = await launchChromium();
  const page = await (await browser.newContext({ ignoreHTTPSErrors: true, ...options })).newPage();
  page.setDefaultTimeout(180_000);
  await page.goto(`${url}/console/#token=${token}`);
  await page.getByRole('heading', { name: 'Overview' }).waitFor();
  return { browser, page };
}
