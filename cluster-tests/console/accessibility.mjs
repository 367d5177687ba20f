// Accessibility checks: runs axe-core in light and dark mode, and checks that the page fits a phone screen.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';

const axe = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');
// The themes differ only in color.
const RULES = { light: {}, dark: { runOnly: ['color-contrast', 'link-in-text-block'] } };

export async function checkAccessibility(page, name) {
  if (!await page.evaluate(() => 'axe' in globalThis)) await page.evaluate(axe);
  for (const [colorScheme, rules] of Object.entries(RULES)) {
    await page.emulateMedia({ colorScheme });
    const messages = await page.evaluate(async (options) => {
      const { violations } = await globalThis.axe.run({ ...options, resultTypes: ['violations'], preload: false });
      // A live update can remove an element while axe-core is working, which leaves it without colors or a parent.
      const remaining = violations.flatMap(({ id, nodes }) => nodes.map((node) => ({ id, ...node })))
        .filter(({ element }) => element?.isConnected);
      return remaining.map(({ id, html, failureSummary }) => `${id}: ${html} ${failureSummary}`);
    }, { ...rules, elementRef: true });
    assert.deepEqual(messages, [], `${name}, ${colorScheme}`);
  }
  const size = page.viewportSize();
  await page.setViewportSize({ width: 360, height: 700 });
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  assert.ok(width <= 360, `${name} is ${width} wide on a phone`);
  await page.setViewportSize(size);
}
