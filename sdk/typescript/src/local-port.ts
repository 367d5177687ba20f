// A loopback port whose connections are forwarded to one resource, through the gateway's HTTPS port.

import { once } from 'node:events';
import { createServer, type AddressInfo, type Socket } from 'node:net';
import { Duplex } from 'node:stream';
import { finished } from 'node:stream/promises';
import { dial, sendConnect, startTls } from './dial.js';
import { TunnelError, messageOf } from './errors.js';
import type { Settings } from './settings.js';

const MAX_CONNECTIONS = 256;
/** A TLS record that cannot be decrypted. */
const INVALID_RECORD = Buffer.concat([Buffer.from([23, 3, 3, 0x40, 0x11]), Buffer.alloc(0x4011)]);

/**
 * Forwards connections until it is closed. Create one with `Warren.forward`.
 *
 * The port needs no authentication, so every process on this host can use it.
 */
export class LocalPort implements AsyncDisposable {
  readonly host = '127.0.0.1';
  port = 0;
  /** Why the most recent failed connection was reset. */
  lastError: TunnelError | undefined;
  readonly #server = createServer({ allowHalfOpen: true, noDelay: true });
  readonly #connections = new Set<AbortController>();

  static async open(settings: Settings, resource: string, port: number): Promise<LocalPort> {
    if (!/^[\w.-]+(\/[\w.-]+){1,2}$/.test(resource)) {
      throw new TypeError('`resource` must be GROUP/RESOURCE or CUSTOMER/GROUP/RESOURCE');
    }
    const local = new LocalPort();
    const server = local.#server.on('connection', (client) => local.#serve(settings, resource, client));
    server.maxConnections = MAX_CONNECTIONS;
    await once(server.listen(port, local.host), 'listening');
    server.on('error', (error) => settings.logger.warn(`Warren: accept failed: ${error.message}`));
    server.on('drop', () => settings.logger.warn(`Warren: connection to \`${resource}\` dropped: ${MAX_CONNECTIONS} are open`));
    local.port = (server.address() as AddressInfo).port;
    return local;
  }

  /** Closes the port and resets its open connections. */
  async close(): Promise<void> {
    const closed = new Promise((resolve) => this.#server.close(resolve));
    for (const connection of this.#connections) connection.abort();
    await closed;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #serve(settings: Settings, resource: string, client: Socket): Promise<void> {
    const connection = new AbortController();
    const { signal } = connection;
    const fail = (cause: unknown) => {
      if (signal.aborted) return;
      const reason = cause instanceof TunnelError ? cause.reason : '';
      const isTruncated = /^ERR_SSL_(DECRYPTION_FAILED|BAD_RECORD)/.test((cause as NodeJS.ErrnoException).code ?? '');
      const message = isTruncated ? 'the connection to the gateway was interrupted' : messageOf(cause);
      this.lastError = new TunnelError(`connection to \`${resource}\` failed: ${message}`, reason);
      settings.logger.warn(`Warren: ${this.lastError.message}`);
      connection.abort();
    };
    const timer = setTimeout(() => fail(new Error('timed out')), settings.timeoutMs);
    let gateway: Socket | undefined;
    this.#connections.add(connection);
    client.on('error', fail);
    try {
      gateway = (await dial(settings, signal)).on('error', fail);
      const tunnel = startTls(settings, failOnTruncation(gateway)).on('error', fail);
      const authority = `${resource.replaceAll('/', '.')}:1`;
      await sendConnect(tunnel, { peer: 'the gateway', authority, credentials: settings.authorization() }, signal);
      clearTimeout(timer);
      client.pipe(tunnel).pipe(client);
      await Promise.all([finished(client, { signal }), finished(tunnel, { signal })]);
      gateway.destroySoon();
    } catch (error) {
      fail(error);
      // A reset keeps the client from mistaking a failure for the end of the data. It fails during a shutdown.
      if (client.writableEnded) client.destroy();
      else client.resetAndDestroy();
      // Without `close_notify`, the gateway resets the session too.
      gateway?.destroy();
    } finally {
      clearTimeout(timer);
      this.#connections.delete(connection);
    }
  }
}

/**
 * Wraps a connection so that TLS fails if the connection ends before the peer's `close_notify`.
 *
 * Node.js reports both as a normal end, so a gateway's crash would silently truncate a transfer. The wrapper therefore
 * appends an invalid record, which TLS ignores only after `close_notify` (RFC 8446, section 6.1).
 */
function failOnTruncation(socket: Socket): Duplex {
  const wrapper = new Duplex({
    read: () => socket.resume(),
    // The socket's own listener reports errors.
    write: (chunk, _, done) => socket.write(chunk, () => done()),
  });
  socket.allowHalfOpen = true;
  socket.on('data', (chunk) => wrapper.push(chunk) || socket.pause());
  socket.on('end', () => wrapper.push(INVALID_RECORD));
  return wrapper;
}
