// The browser of all tests. Set CHROMIUM to use another executable than chromium-headless-shell, which has the
// same engine as the full browser but draws no windows, tabs or toolbars.

import { fileURLToPath } from 'node:url';
import { chromium } from 'playwright-core';

const executablePath = fileURLToPath(new URL('run-chromium', import.meta.url));

export const launchChromium = (...args) => chromium.launch({ executablePath, args: ['--no-sandbox', ...args] });
