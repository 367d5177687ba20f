// Accessibility checks: runs axe-core in light and dark mode, and checks that the page fits a phone screen.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';

const axe = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');

export async function checkAccessibility(page, name) {
  // Set `WARREN_PICTURES=$PWD/docs/pictures` to regenerate the screenshots in the docs.
  if (process.env.WARREN_PICTURES) {
    await page.emulateMedia({ colorScheme: 'light' });
    const fullPage = !await page.getByRole('dialog').count();
    const { y, height } = await page.getByRole('main').boundingBox();
    const clip = fullPage ? { x: 0, y: 0, width: page.viewportSize().width, height: y + height + await page.evaluate(() => scrollY) } : undefined;
    await page.screenshot({ path: `${process.env.WARREN_PICTURES}/console-${name}.png`, fullPage, clip });
  }
  for (const colorScheme of ['light', 'dark']) {
    await page.emulateMedia({ colorScheme });
    await page.evaluate(axe);
    const { violations } = await page.evaluate(() => globalThis.axe.run());
    const messages = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
    assert.deepEqual(messages, [], `${name}, ${colorScheme}`);
  }
  const size = page.viewportSize();
  await page.setViewportSize({ width: 360, height: 700 });
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  assert.ok(width <= 360, `${name} is ${width} wide on a phone`);
  await page.setViewportSize(size);
}
