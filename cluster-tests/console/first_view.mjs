// Measures the first view of pages, by somebody who has not been there: `node first_view.mjs URL TOKEN NAME=PAGE…`

import { chromium } from 'playwright-core';

const TIMES = Number(process.env.TIMES ?? 5);
const WINDOW_MS = 1500;
const [url, token, ...pages] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium', args: ['--no-sandbox'] });

// Milliseconds until everything on the page is there, and the bytes that it took.
async function view(at) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true });
  await context.addInitScript((secret) => sessionStorage.setItem('warren-token', secret), token);
  const page = await context.newPage();
  // By the page's own clock, up to the frame that shows it: the driver's calls are no part of it.
  await page.addInitScript(() => {
    globalThis.shown = new Promise((done) => new MutationObserver(() => {
      if (document.querySelector('h1') && !document.querySelector('[aria-busy]')) requestAnimationFrame(() => setTimeout(() => done(performance.now())));
    }).observe(document, { subtree: true, childList: true, attributes: true }));
  });
  // A new window keeps two cores busy for a while. A person's browser is open already.
  await page.waitForTimeout(WINDOW_MS);
  await page.goto(`${url}/console/#/${at}`);
  const took = await page.evaluate(() => Promise.race([globalThis.shown, new Promise((_, fail) => setTimeout(fail, 30_000, 'not shown'))]));
  const size = await page.evaluate(() => performance.getEntries().reduce((sum, entry) => sum + (entry.transferSize ?? 0), 0));
  await context.close();
  return { took, size };
}

for (const page of pages) {
  const [name, at] = page.split('=');
  const views = [];
  for (let time = 0; time < TIMES; time += 1) views.push(await view(at));
  views.sort((one, other) => one.took - other.took);
  const middle = views[Math.floor(TIMES / 2)];
  console.log(`page ${name}: ${middle.took.toFixed(0)} ms in the middle, ${views.at(-1).took.toFixed(0)} ms at most, ${(middle.size / 1000).toFixed(0)} kB`);
}
await browser.close();
