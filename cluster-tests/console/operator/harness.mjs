// The connection to `scenarios/api/console_operator.rs`, which provides the servers and owns the agents' processes.
// Each request is a JSON array on stdout, and its response is a line on stdin.

import { execFile } from 'node:child_process';
import { copyFileSync, mkdirSync, writeFileSync } from 'node:fs';
import { dirname } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

// How long to wait for anything, on a machine that may be very busy.
export const TIMEOUT_MS = 90_000;
const POLL_MS = 100;

// The gateway's URL and admin token, and the address of each server.
export const settings = JSON.parse(process.argv[2]);

const responses = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const { directory } = settings;

// What the site's own administrator provides: a folder and a command, in each agent's config file.
mkdirSync(`${directory}/invoices`, { recursive: true });
writeFileSync(`${directory}/invoices/may.txt`, 'Total: 42');
writeFileSync(`${directory}/agent.yaml`, JSON.stringify({
  folders: { invoices: { path: `${directory}/invoices` } },
  commands: { tools: { hello: { run: ['/bin/echo', 'hello'], user: 'inherit' } } },
}));
copyFileSync(settings.ca, `${directory}/ca.pem`);

// Sends one request, such as ('kill', 'agent-2'), and returns the response.
export async function request(...words) {
  console.log(JSON.stringify(words));
  return JSON.parse((await responses.next()).value);
}

// Runs a command that the console showed, and returns its output.
export async function shell(command, variables = {}) {
  const env = { PATH: `${dirname(settings.psql)}:${process.env.PATH}`, ...variables };
  return (await promisify(execFile)('sh', ['-c', command], { cwd: directory, env, timeout: TIMEOUT_MS })).stdout;
}

// Runs an install command, but starts the agent as a process of the test instead of as a service.
export async function installAgent(command, name) {
  const flags = (await shell(`printf '%s\\n' ${command.split('; install_warren ')[1]}`)).trim().split('\n');
  flags.push('--token', /REGISTRATION_JWT=(\S+)/.exec(command)[1]);
  const siteKey = /WARREN_SITE_KEY='(.+?)'/.exec(command)?.[1];
  if (siteKey) flags.push('--site-key', siteKey);
  await request('start', name, 'agent', ...flags, '--name', name,
    '--data-dir', `${directory}/${name}`, '--config', `${directory}/agent.yaml`, '--peer-listen', '127.0.0.1:0',
    // The browser keeps the machine busy, which must not look like a failed leader.
    '--raft-profile', 'slow-disk');
}

// Repeats `check` until it no longer throws, and returns its result.
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await sleep(POLL_MS)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}
