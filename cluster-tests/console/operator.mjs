// An operator's whole job in the console. Run by `scenarios/console_operator.rs`.

import { chromium } from 'playwright-core';
import { checkSealingVectors } from './sealing.mjs';

const settings = JSON.parse(process.argv[2]);
const executablePath = process.env.CHROMIUM ?? '/usr/bin/chromium';
const browser = await chromium.launch({ executablePath, args: ['--no-sandbox'] });
const page = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage();
await page.goto(settings.url);
await checkSealingVectors(page);
await browser.close();
