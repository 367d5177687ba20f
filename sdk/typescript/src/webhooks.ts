// Verifies webhook requests, which are signed according to the Standard Webhooks specification.

import type { IncomingHttpHeaders } from 'node:http';
import { Webhook } from 'standardwebhooks';
import { WebhookVerificationError, messageOf } from './errors.js';
import type { LifecycleEvent } from './generated/types.js';

/**
 * Returns the event in a webhook request. `body` must be exactly as received.
 *
 * An event can arrive more than once, so ignore IDs that you have already processed.
 *
 * @throws {WebhookVerificationError} The signature is missing or wrong, or the timestamp is more than 5 minutes off.
 */
export function verifyWebhook(
  secret: string,
  body: string | Uint8Array,
  headers: IncomingHttpHeaders | Iterable<[string, string]>,
): LifecycleEvent {
  const webhook = new Webhook(secret);
  const fields = Symbol.iterator in headers ? Object.fromEntries(headers as Iterable<[string, string]>) : headers;
  const payload = Buffer.from(body);
  try {
    return webhook.verify(payload, fields as Record<string, string>) as LifecycleEvent;
  } catch (cause) {
    throw new WebhookVerificationError(`invalid webhook request: ${messageOf(cause)}`, { cause });
  }
}
