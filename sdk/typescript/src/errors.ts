// The SDK's errors.

import type { Problem } from './generated/types.js';

/** The base class of the SDK's errors. Invalid arguments throw `TypeError` instead. */
export class WarrenError extends Error {
  override name = this.constructor.name;
}

/** The gateway could not be reached or did not respond in time. A change may still have been applied. */
export class TransportError extends WarrenError {}

/** No agent became ready in time. */
export class WaitTimeoutError extends WarrenError {}

/** A webhook request has no valid signature, or its timestamp is more than 5 minutes off. */
export class WebhookVerificationError extends WarrenError {}

/** A connection to a local port could not be forwarded, or was interrupted. */
export class TunnelError extends WarrenError {
  /** @param reason The gateway's stable code, such as `token_expired`. Empty if it did not reject the connection. */
  constructor(message: string, readonly reason = '') {
    super(message);
  }
}

/** An error response, with the fields of its problem details (RFC 9457). */
export class ApiError extends WarrenError {
  /** A stable code, such as `unknown_group`. Empty if the response came from a proxy or load balancer. */
  readonly reason: string;
  readonly detail: string;
  /** The path of the invalid request field. */
  readonly field: string | undefined;
  /** Whether the change may take effect despite the error. */
  readonly maybeApplied: boolean;

  constructor(readonly status: number, problem: Partial<Problem>) {
    const { reason = '', detail = 'the response is not from a Warren gateway' } = problem;
    super(`${detail} (${`${status} ${reason}`.trim()})`);
    this.reason = reason;
    this.detail = detail;
    this.field = problem.field;
    this.maybeApplied = problem.maybe_applied ?? status >= 500;
  }
}

/** Status 400. */
export class InvalidRequestError extends ApiError {}
/** Status 401: the token is missing, invalid or expired. */
export class AuthenticationError extends ApiError {}
/** Status 403: the user's role or scope does not allow the operation. */
export class PermissionDeniedError extends ApiError {}
/** Status 404: the object does not exist or is outside the user's scope. */
export class NotFoundError extends ApiError {}
/** Status 409 or 412: the name is in use, or the change conflicts with the current state. */
export class ConflictError extends ApiError {}
/** Status 429. */
export class RateLimitError extends ApiError {}
/** Status 502, 503 or 504: the gateway, its store or the group cannot serve the request now. */
export class UnavailableError extends ApiError {}

const BY_STATUS: Record<number, typeof ApiError> = {
  400: InvalidRequestError,
  401: AuthenticationError,
  403: PermissionDeniedError,
  404: NotFoundError,
  409: ConflictError,
  412: ConflictError,
  429: RateLimitError,
  502: UnavailableError,
  503: UnavailableError,
  504: UnavailableError,
};

export function apiError(status: number, body: unknown): ApiError {
  return new (BY_STATUS[status] ?? ApiError)(status, body ?? {});
}

export function isTransient(error: unknown): error is WarrenError {
  const inProgress = error instanceof ApiError && error.reason === 'idempotency_key_in_use';
  return inProgress || [TransportError, RateLimitError, UnavailableError].some((type) => error instanceof type);
}

export function messageOf(error: unknown): string {
  if (error instanceof Error && (error.cause as Error | undefined)?.name === 'TimeoutError') return 'timed out';
  // A failure to connect to several addresses has no message of its own.
  if (error instanceof AggregateError) return error.errors.map(messageOf).join('; ');
  return error instanceof Error ? error.message : String(error);
}
