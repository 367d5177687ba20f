// The REST API client.

import { currentToken, holdToken, removeTokens, storeSession, storedTokens } from './browser-session.js';
import { t } from './i18n.js';
import { warningToast } from './ui/layout.js';

const REQUEST_TIMEOUT_MS = 35_000;

// A failed request. `status` is 0 if the gateway did not respond. `field` names the invalid field, if there is one.
export class ApiError extends Error {
  /** @param {number} status @param {string} reason @param {string} detail @param {string} [field] */
  constructor(status, reason, detail, field) {
    super(detail);
    Object.assign(this, { status, reason, field });
  }
}

// Returns whether this browser has a session. The gateway may still reject it.
export const isSignedIn = () => currentToken() !== undefined;

// Exchanges an API token for a console session.
/** @param {string} text */
export async function signIn(text) {
  const token = text.trim();
  // `fetch` throws if a header has other characters, which would look like a network error.
  if (!/^[!-~]+$/.test(token)) throw new ApiError(401, 'invalid_token', t`Invalid token.`);
  try {
    startSession((await send('POST', '/console/session', { token })).token);
  } catch (error) {
    if (/** @type {Failure} */ (error).status !== 503) throw error;
    // The store cannot save a session. The console must work during such an outage, if only in this tab.
    await send('GET', '/v1/whoami', { token });
    holdToken(token);
  }
}

// Signs all tabs in with a new session, and revokes any earlier one.
/** @param {string} token */
export function startSession(token) {
  storeSession(token).forEach(revokeSession);
}

// Signs all tabs out, and revokes the session at the gateway.
export function signOut() {
  const sessions = storedTokens();
  sessions.forEach(revokeSession);
  removeTokens([currentToken(), ...sessions], 'signed-out');
}

// If this fails, the session expires by itself, and the browser no longer has its token.
/** @param {string} token */
const revokeSession = (token) => send('DELETE', '/v1/auth/session', { token, keepalive: true }).catch(() => {});

// Joins names into a URL path. A name may itself contain a slash.
/** @template {string[]} T @param {T} names */
export const encodePath = (...names) => /** @type {JoinedPath<T>} */ (names.map(encodeURIComponent).join('/'));

/** @type {Read} */
export const get = (url, query = {}) => request('GET', url + queryString(query));
/** @returns {Promise<GatewayInfo>} */
export const getGateway = () => send('GET', '/console/gateway', { token: currentToken() });
/** @type {RequestWithBody<'post'>} */
export const post = (url, body) => request('POST', url, body);
/** @type {RequestWithBody<'put'>} */
export const put = (url, body, revision) => request('PUT', url, body, revision);
/** @type {RequestWithBody<'patch'>} */
export const patch = (url, body) => request('PATCH', url, body);
/** @type {RequestWithQuery<'delete'>} */
export const remove = (url, query = {}) => request('DELETE', url + queryString(query));

/** @param {QueryParams} query */
export function queryString(query) {
  const params = Object.entries(query).filter(([, value]) => value !== '' && value !== undefined);
  return params.length ? `?${new URLSearchParams(/** @type {string[][]} */ (params))}` : '';
}

/** @param {string} method @param {string} url @param {object} [body] @param {number} [revision] */
async function request(method, url, body, revision) {
  if (!isSignedIn()) throw new ApiError(401, 'missing_token', t`You are signed out.`);
  return send(method, `/v1/${url}`, { token: currentToken(), body, revision });
}

/**
 * @param {string} method
 * @param {string} path
 * @param {{token?: string, body?: object, revision?: number, keepalive?: boolean}} options
 * @returns {Promise<any>}
 */
async function send(method, path, { token, body, revision, keepalive }) {
  /** @type {Record<string, string>} */
  const headers = { authorization: `Bearer ${token}` };
  if (body !== undefined) headers['content-type'] = 'application/json';
  if (revision !== undefined) headers['if-match'] = `"${revision}"`;
  let response;
  try {
    const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
    response = await fetch(path, { method, headers, signal, keepalive, body: body && JSON.stringify(body) });
  } catch {
    throw new ApiError(0, 'unreachable', t`Cannot reach the gateway.`);
  }
  const warning = response.headers.get('warren-warning');
  if (warning) warningToast(warning);
  const payload = response.status === 204 ? {} : await response.json().catch(() => ({}));
  return checkResponse(response.status, payload, token);
}

/** @param {number} status @param {Partial<Api.Problem>} payload @param {string | undefined} token */
async function checkResponse(status, payload, token) {
  if (status < 300) return payload;
  // The token is no longer valid, and more requests would only fill the audit log.
  if (status === 401 && token === currentToken()) removeTokens([token], 'expired');
  const detail = payload.detail ?? t`The gateway returned HTTP ${status}.`;
  throw new ApiError(status, payload.reason ?? '', detail, payload.field);
}
