// Connects to the gateway, directly or through an HTTP proxy.

import { once } from 'node:events';
import { request, type IncomingMessage } from 'node:http';
import { connect, isIP, type Socket } from 'node:net';
import type { Duplex } from 'node:stream';
import { connect as connectTls, type TLSSocket } from 'node:tls';
import { TunnelError } from './errors.js';
import { watchRetransmissions } from './liveness.js';
import type { Settings } from './settings.js';

/** Node.js then sends ten probes, one second apart. */
const KEEPALIVE_DELAY_MS = 10_000;
const CONNECT_TIMEOUT_MS = 20_000;

/** Opens a TCP connection that leads to the gateway's HTTPS port. */
export async function dial({ url, proxy }: Settings, signal: AbortSignal): Promise<Socket> {
  const gatewayPort = Number(url.port || 443);
  const socket = connect({
    host: hostOf(proxy ?? url),
    port: proxy ? Number(proxy.port || 80) : gatewayPort,
    noDelay: true,
    keepAlive: true,
    keepAliveInitialDelay: KEEPALIVE_DELAY_MS,
  });
  const timer = setTimeout(() => socket.destroy(new Error('timed out')), CONNECT_TIMEOUT_MS);
  try {
    await once(socket, 'connect', { signal }).finally(() => clearTimeout(timer));
    watchRetransmissions(socket);
    if (proxy) {
      const login = Buffer.from(decodeURIComponent(`${proxy.username}:${proxy.password}`)).toString('base64');
      const credentials = proxy.username && `Basic ${login}`;
      await sendConnect(socket, { peer: 'the proxy', authority: `${url.hostname}:${gatewayPort}`, credentials }, signal);
    }
    return socket;
  } catch (error) {
    socket.destroy();
    throw error;
  }
}

export function startTls({ url, secureContext }: Settings, socket: Duplex): TLSSocket {
  const host = hostOf(url);
  return connectTls({ socket, host, servername: isIP(host) ? undefined : host, secureContext });
}

/** Sends a CONNECT request (RFC 9110, section 9.3.6). The bytes after a successful response stay in `socket`. */
export async function sendConnect(
  socket: Socket,
  { peer, authority, credentials }: { peer: string; authority: string; credentials: string },
  signal: AbortSignal,
): Promise<void> {
  const headers = { host: authority, connection: 'keep-alive', ...(credentials && { 'proxy-authorization': credentials }) };
  const pending = request({ method: 'CONNECT', path: authority, headers, createConnection: () => socket });
  // After a timeout, `once` no longer listens for the error that closing the socket causes.
  pending.on('error', () => {}).end();
  const [response, , head] = (await once(pending, 'connect', { signal })) as [IncomingMessage, Socket, Buffer];
  if (!String(response.statusCode).startsWith('2')) {
    const fallback = `${peer} responded to CONNECT with ${response.statusCode} ${response.statusMessage}`;
    throw new TunnelError(String(response.headers['warren-error'] ?? fallback), String(response.headers['warren-reason'] ?? ''));
  }
  socket.unshift(head);
}

function hostOf(url: URL): string {
  return url.hostname.replace(/^\[|]$/g, '');
}
