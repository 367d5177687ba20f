// The Warren SDK. Start with `Warren`. The types of the API's objects are in `api`.

/// <reference lib="esnext.disposable" preserve="true" />

export { Warren, type EventFilter, type Lease, type LeaseOptions } from './client.js';
export {
  ApiError,
  AuthenticationError,
  ConflictError,
  InvalidRequestError,
  NotFoundError,
  PermissionDeniedError,
  RateLimitError,
  TransportError,
  TunnelError,
  UnavailableError,
  WaitTimeoutError,
  WarrenError,
  WebhookVerificationError,
} from './errors.js';
export type * as api from './generated/types.js';
export type { LocalPort } from './local-port.js';
export { SiteKey, fingerprint, seal, type Policy } from './secrets.js';
export type { WarrenOptions } from './settings.js';
export type { RequestOptions } from './transport.js';
export { verifyWebhook } from './webhooks.js';
