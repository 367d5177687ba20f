// The processes and files of a staged deployment. On exit, the processes end, and the files are removed
// unless something failed.

import { execFileSync, spawn, spawnSync } from 'node:child_process';
import { appendFileSync, chmodSync, mkdtempSync, openSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

const TIMEOUT_MS = 180_000;
const directory = mkdtempSync(join(tmpdir(), 'warren-stage-'));
// If this script runs as root, PostgreSQL runs as another user.
chmodSync(directory, 0o711);
const children = new Set();

// Returns the path of a file in the deployment's temporary directory.
export const path = (...names) => join(directory, ...names);

// Starts a background process that logs to NAME.log.
export function start(name, [program, ...args], options = {}) {
  const log = openSync(path(`${name}.log`), 'a');
  const child = spawn(program, args, { stdio: ['ignore', log, log], ...options });
  children.add(child);
  return child.on('exit', () => children.delete(child));
}

// Runs a command to completion and returns its output.
export const run = ([program, ...args], options) =>
  execFileSync(program, args, { encoding: 'utf8', stdio: 'pipe', cwd: '/', ...options }).trim();

// Waits until `check` returns a true value without throwing, and returns that value.
export async function waitFor(what, check) {
  let failure;
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await sleep(250)) {
    try {
      const value = await check();
      if (value) return value;
    } catch (error) {
      failure = error;
    }
  }
  throw new Error(`timed out waiting for ${what}`, { cause: failure });
}

// Each run has its own loopback subnet, so that servers can use their usual ports.
const subnet = `127.${100 + (process.pid % 100)}.${Math.floor(process.pid / 100) % 256}`;
const hasPrivateHosts = spawnSync('unshare', ['-rm', 'mount', '--bind', '/dev/null', '/etc/hosts']).status === 0;
let addressCount = 0;
writeFileSync(path('hosts'), '127.0.0.1 localhost\n');

// Returns an unused loopback address.
export function newAddress() {
  addressCount += 1;
  return `${subnet}.${addressCount}`;
}

// Makes `name` resolve to `address` for `withHostNames` commands. Without user namespaces, returns the address instead.
export function hostName(name, address) {
  appendFileSync(path('hosts'), `${address} ${name}\n`);
  return hasPrivateHosts ? name : address;
}

// Wraps a command so that it sees the names from `hostName`.
export const withHostNames = (command) => (hasPrivateHosts
  ? ['unshare', '-rm', 'sh', '-c', 'mount --bind "$0" /etc/hosts && exec "$@"', path('hosts'), ...command]
  : command);

process.on('exit', (code) => {
  // SIGQUIT is PostgreSQL's immediate shutdown, which also releases its shared memory.
  children.forEach((child) => child.kill(child.spawnfile.endsWith('/postgres') ? 'SIGQUIT' : 'SIGKILL'));
  if (code === 1) console.error(`The logs are in ${directory}`);
  else rmSync(directory, { recursive: true, force: true, maxRetries: 5 });
});
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, () => process.exit());
