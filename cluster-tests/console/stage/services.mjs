// The private services of the staged sites, and the clients that use them through the gateways.

import { once } from 'node:events';
import { chownSync, mkdirSync, writeFileSync } from 'node:fs';
import { createServer as createHttpServer, get } from 'node:http';
import { connect, createServer } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { newAddress, path, run, start, waitFor } from './host.mjs';

const NOBODY = 65534;
const postgresTool = (name) => `${run(['pg_config', '--bindir'])}/${name}`;
const PAYLOAD = Buffer.alloc(400_000, 'warren ');
const payload = (typical) => PAYLOAD.subarray(0, typical * (0.5 + Math.random()));
// A load between 0.4 and 1.6 that drifts over minutes, so that the charts have a shape.
const load = () => 1 + 0.4 * Math.sin(Date.now() / 130_000) + 0.2 * Math.sin(Date.now() / 37_000);

// Starts PostgreSQL, and returns its address and a function that runs a statement as the superuser.
export async function startPostgres() {
  const address = newAddress();
  const user = process.getuid() === 0 ? { uid: NOBODY, gid: NOBODY } : {};
  const data = path('postgres');
  mkdirSync(data);
  if (user.uid) chownSync(data, NOBODY, NOBODY);
  run([postgresTool('initdb'), '-D', data, '-U', 'postgres', '--no-sync'], user);
  writeFileSync(`${data}/pg_hba.conf`, 'host all postgres all trust\nhost all all all scram-sha-256\n');
  start('postgres', [postgresTool('postgres'), '-D', data, '-h', address, '-k', '', '-F'], { cwd: '/', ...user });
  const sql = (statement) => run([postgresTool('psql'), '-h', address, '-U', 'postgres', '-c', statement]);
  await waitFor('PostgreSQL', () => sql('select 1'));
  return { address, sql };
}

async function listen(server, port) {
  const address = newAddress();
  await once(server.listen(port, address), 'listening');
  return address;
}

// Starts a web application on `port`, and returns its address.
export const startWebApp = (port) => listen(createHttpServer((_, response) => response.end(payload(120_000))), port);

// Starts a TCP service that answers each message, and returns its address.
export const startTcpService = (port) =>
  listen(createServer((socket) => socket.on('data', () => socket.write(payload(6000))).on('error', () => {})), port);

async function repeat(perSecond, action) {
  for (;;) {
    action();
    await sleep(1000 / (perSecond * load()) * (0.5 + Math.random()));
  }
}

// Keeps sending HTTP requests. `endpoint` returns the { host, port } to use.
export const browse = (endpoint, perSecond) => repeat(perSecond, () =>
  get({ ...endpoint(), agent: false }, (response) => response.on('error', () => {}).resume()).on('error', () => {}));

// Keeps about `count` TCP connections open, each for about 40 seconds.
export const holdConnections = (endpoint, count) => repeat(count / 40, () => {
  const socket = connect(endpoint()).on('error', () => {}).resume();
  const timer = setInterval(() => socket.writable && socket.write(payload(1500)), 1000);
  socket.on('close', () => clearInterval(timer));
  setTimeout(() => socket.end(), 20_000 + Math.random() * 40_000);
});

// Keeps running queries of a few seconds each, at the connection URL that `url` returns.
export const runQueries = (url, perSecond) => repeat(perSecond, () => {
  const query = "select repeat('x', 200000), pg_sleep(5 + random() * 10)";
  start('psql', [postgresTool('psql'), url(), '-o', '/dev/null', '-c', query]);
});
