// Detects a gateway whose host has died without closing its connections.

import { readFile } from 'node:fs/promises';
import type { Socket } from 'node:net';

const CHECK_INTERVAL_MS = 4_000;
/** These take 13 seconds at Linux's minimum retransmission timeout. */
const MAX_RETRANSMISSIONS = 6;

const sockets = new Set<Socket>();
let timer: NodeJS.Timeout | undefined;

/** Destroys a connection whose data goes unacknowledged, which suspends keepalive. Backpressure does not count. */
export function watchRetransmissions(socket: Socket): void {
  if (process.platform !== 'linux') return;
  sockets.add(socket.once('close', () => sockets.delete(socket)));
  timer ??= setTimeout(checkSockets, CHECK_INTERVAL_MS).unref();
}

async function checkSockets(): Promise<void> {
  // Node.js has no access to TCP_INFO.
  const tables = await Promise.all(['tcp', 'tcp6'].map((name) => readFile(`/proc/net/${name}`, 'ascii').catch(() => '')));
  const isDead = new Map<string, boolean>();
  for (const row of tables.join('').matchAll(/: \w+:(\w+) \w+:(\w+) \w+ \S+ \S+ (\w+)/g)) {
    const [localPort, remotePort, retransmissions = 0] = row.slice(1).map((field) => parseInt(field, 16));
    const ports = `${localPort} ${remotePort}`;
    // A connection to another host can have the same ports.
    isDead.set(ports, retransmissions >= MAX_RETRANSMISSIONS && isDead.get(ports) !== false);
  }
  for (const socket of sockets) {
    if (isDead.get(`${socket.localPort} ${socket.remotePort}`)) socket.destroy(new Error('timed out'));
  }
  timer = sockets.size > 0 ? timer?.refresh() : undefined;
}
