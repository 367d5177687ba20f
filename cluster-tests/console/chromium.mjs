// The browser of all tests. Set CHROMIUM if its executable is not /usr/bin/chromium.

import { fileURLToPath } from 'node:url';
import { chromium } from 'playwright-core';

const executablePath = fileURLToPath(new URL('run-chromium', import.meta.url));

export const launchChromium = (...args) => chromium.launch({ executablePath, args: ['--no-sandbox', ...args] });
