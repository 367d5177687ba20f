// Sends REST requests, with timeouts, idempotent retries and pagination.

import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import type { IncomingMessage } from 'node:http';
import { Agent, request } from 'node:https';
import type { Duplex } from 'node:stream';
import { text } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import type { TLSSocket } from 'node:tls';
import { dial, startTls } from './dial.js';
import { TransportError, apiError, isTransient, messageOf } from './errors.js';
import type { Settings } from './settings.js';

export interface RequestOptions {
  /** Cancels the request and its retries. */
  signal?: AbortSignal;
  /** Makes a change safe to repeat from another process. Defaults to a random key. `''` sends no key. */
  idempotencyKey?: string;
}

type Query = Record<string, string | number | boolean | string[] | undefined>;

interface Request extends RequestOptions {
  query?: Query;
  body?: object;
  headers?: Record<string, string>;
}

export class Transport {
  readonly #agent: Agent;

  constructor(readonly settings: Settings) {
    this.#agent = Object.assign(new Agent({ keepAlive: true }), {
      createConnection(_: unknown, done: (error: unknown, socket?: Duplex) => void) {
        const signal = AbortSignal.timeout(settings.timeoutMs);
        dial(settings, signal).then((socket) => done(null, expectHandshake(startTls(settings, socket))), done);
      },
    });
  }

  async request<T>(method: string, path: string, options: Request): Promise<T> {
    const { signal, idempotencyKey = method === 'GET' ? '' : randomUUID() } = options;
    const headers: Request['headers'] = idempotencyKey ? { 'idempotency-key': idempotencyKey } : {};
    for (let attempt = 0; ; attempt++) {
      let isReplayed = false;
      try {
        const response = await this.#open(method, path, { ...options, headers });
        const [status, body] = [response.statusCode ?? 0, await this.#readBody(response)];
        if (status === 204 || (status < 300 && body !== undefined)) return body as T;
        // Another attempt would get the same saved response.
        isReplayed = 'idempotent-replayed' in response.headers;
        throw apiError(status, body);
      } catch (error) {
        signal?.throwIfAborted();
        if (isReplayed || attempt >= this.settings.maxRetries || !isTransient(error)) throw error;
      }
      await sleep(backoffMs(attempt), undefined, { signal });
    }
  }

  async *paginate<T>(path: string, field: string, options: Request): AsyncGenerator<T, void> {
    const query: Query = { ...options.query, page_size: options.query?.page_size ?? 100 };
    do {
      const page = await this.request<Record<string, unknown>>('GET', path, { ...options, query });
      yield* page[field] as T[];
      query.page_token = page.next_page_token as string;
    } while (query.page_token);
  }

  /** Sends a request once, and returns when the response's headers have arrived. */
  async #open(method: string, path: string, options: Request): Promise<IncomingMessage> {
    const { body, signal } = options;
    const url = new URL(`${this.settings.url.href.replace(/\/$/, '')}${path}`);
    url.search = encodeQuery(options.query ?? {});
    const headers = { ...options.headers, authorization: this.settings.authorization(), 'content-type': 'application/json' };
    const pending = request(url, { method, headers, signal, agent: this.#agent, timeout: this.settings.timeoutMs });
    let response: IncomingMessage | undefined;
    pending.on('timeout', () => (response ?? pending).destroy(new Error('timed out')));
    // Later errors are reported by the response.
    pending.on('error', () => {}).end(body && JSON.stringify(body));
    try {
      [response] = (await once(pending, 'response')) as [IncomingMessage];
      return response;
    } catch (cause) {
      throw this.#connectionError(cause);
    }
  }

  /** Returns `undefined` if the body is not JSON. */
  async #readBody(response: IncomingMessage): Promise<unknown> {
    const body = await text(response).catch((cause) => Promise.reject(this.#connectionError(cause)));
    try {
      return JSON.parse(body);
    } catch {
      return undefined;
    }
  }

  #connectionError(cause: unknown): TransportError {
    return new TransportError(`request to ${this.settings.url.host} failed: ${messageOf(cause)}`, { cause });
  }

  close(): void {
    this.#agent.destroy();
  }
}

/**
 * Node.js fails a request with "socket hang up" if its socket has unread bytes, which it takes for a stale response. On a
 * new connection, they are a fast gateway's handshake. This suspends that check until the handshake is complete.
 */
function expectHandshake(socket: TLSSocket): TLSSocket {
  const handle = (socket as { _handle?: { hasPendingRead?: () => boolean } })._handle;
  if (!handle?.hasPendingRead) return socket;

  const { hasPendingRead } = handle;
  handle.hasPendingRead = () => false;
  return socket.once('secureConnect', () => Object.assign(handle, { hasPendingRead }));
}

export function encodeSegment(value: string): string {
  // These would address a different operation.
  if (['', '.', '..'].includes(value)) throw new TypeError(`\`${value}\` is not a valid name or ID`);
  return encodeURIComponent(value);
}

function encodeQuery(query: Query): string {
  const encoded = new URLSearchParams();
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values ?? []].flat()) encoded.append(name, String(value));
  }
  return encoded.toString();
}

export function backoffMs(attempt: number): number {
  return (Math.min(500 * 2 ** attempt, 10_000) * (1 + Math.random())) / 2;
}
