// Measures page load time with a cold cache: `node first_view.mjs URL TOKEN NAME=PAGE…`

import { launchChromium } from './chromium.mjs';

const RUNS = Number(process.env.TIMES ?? 5);
const WINDOW_STARTUP_MS = 1500;
const [url, token, ...pages] = process.argv.slice(2);
const browser = await launchChromium();

// Returns the milliseconds until the page is fully rendered, and the bytes transferred.
async function measureLoad(at) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true });
  await context.addInitScript((secret) => localStorage.setItem(`warren-session:${secret}`, 0), token);
  const page = await context.newPage();
  // Measure inside the page, up to the rendered frame, to exclude Playwright's overhead.
  await page.addInitScript(() => {
    globalThis.shown = new Promise((done) => new MutationObserver(() => {
      if (document.querySelector('h1') && !document.querySelector('[aria-busy]')) requestAnimationFrame(() => setTimeout(() => done(performance.now())));
    }).observe(document, { subtree: true, childList: true, attributes: true }));
  });
  // Wait for the new window to finish starting up. A real user's browser is already open.
  await page.waitForTimeout(WINDOW_STARTUP_MS);
  await page.goto(`${url}/console/#/${at}`);
  const elapsedMs = await page.evaluate(() => Promise.race([globalThis.shown, new Promise((_, fail) => setTimeout(fail, 30_000, 'not shown'))]));
  const size = await page.evaluate(() => performance.getEntries().reduce((sum, entry) => sum + (entry.transferSize ?? 0), 0));
  await context.close();
  return { elapsedMs, size };
}

for (const page of pages) {
  const [name, at] = page.split('=');
  const samples = [];
  for (let time = 0; time < RUNS; time += 1) samples.push(await measureLoad(at));
  samples.sort((a, b) => a.elapsedMs - b.elapsedMs);
  const median = samples[Math.floor(RUNS / 2)];
  console.log(`page ${name}: ${median.elapsedMs.toFixed(0)} ms in the middle, ${samples.at(-1).elapsedMs.toFixed(0)} ms at most, ${(median.size / 1000).toFixed(0)} kB`);
}
await browser.close();
