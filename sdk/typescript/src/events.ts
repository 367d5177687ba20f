// Reads `/v1/events`, and reconnects when the stream ends.

import { setTimeout as sleep } from 'node:timers/promises';
import { createParser, type EventSourceMessage } from 'eventsource-parser';
import { TransportError, WarrenError, apiError, isTransient } from './errors.js';
import type { Problem } from './generated/types.js';
import { backoffMs, type Transport } from './transport.js';

/** The gateway sends a keepalive every 15 seconds. */
const IDLE_TIMEOUT_MS = 45_000;

/** The current response of a watched path. The status is 404 while the object does not exist. */
export type WatchEvent<T = unknown> = { watch: string } & ({ status: 200; body: T } | { status: 404; body: Problem });

export async function* stream<T>(transport: Transport, watch: string[], signal?: AbortSignal): AsyncGenerator<WatchEvent<T>, void> {
  const headers: Record<string, string> = {};
  let hasConnected = false;
  for (let failures = 0; ; failures++) {
    try {
      const response = await transport.open('GET', '/v1/events', { query: { watch }, headers, signal, timeoutMs: IDLE_TIMEOUT_MS });
      if (response.statusCode !== 200) throw apiError(response.statusCode ?? 0, await transport.readBody(response));
      hasConnected = true;
      const messages: EventSourceMessage[] = [];
      const parser = createParser({ onEvent: (message) => messages.push(message) });
      try {
        for await (const chunk of response.setEncoding('utf8')) {
          parser.feed(chunk);
          for (const { id, data } of messages.splice(0)) {
            if (id) headers['last-event-id'] = id;
            const event = JSON.parse(data);
            if (event.status === 200 || (event.status === 404 && event.body.reason !== 'unknown_path')) {
              failures = 0;
              yield event;
            } else if (event.status < 500) {
              // After a server error, the gateway keeps polling the path.
              throw apiError(event.status, event.body);
            }
          }
        }
      } catch (cause) {
        throw cause instanceof WarrenError ? cause : transport.connectionError(cause);
      }
      throw new TransportError('the gateway closed the event stream');
    } catch (error) {
      signal?.throwIfAborted();
      // A wrong URL or CA must not look like a quiet stream.
      if (!isTransient(error) || (!hasConnected && failures >= transport.settings.maxRetries)) throw error;
      transport.settings.logger.warn(`Warren: event stream interrupted, reconnecting: ${error.message}`);
    }
    await sleep(backoffMs(failures), undefined, { signal });
  }
}
