// The REST API client. The signed-in user's token is kept in session storage, so it lasts as long as the tab.

import { t } from './i18n.js';

const TOKEN_KEY = 'warren-token';

export class ApiError extends Error {
  constructor(status, reason, detail) {
    super(detail);
    Object.assign(this, { status, reason });
  }
}

export const isSignedIn = () => sessionStorage.getItem(TOKEN_KEY) !== null;
export const saveToken = (token) => sessionStorage.setItem(TOKEN_KEY, token);
const clearToken = () => sessionStorage.removeItem(TOKEN_KEY);

// Also revokes an SSO session at the gateway. Other tokens stay valid.
export function signOut() {
  remove('auth/session').catch(() => {});
  clearToken();
}

// Saves the token only if the gateway accepts it.
export async function signIn(token) {
  await request('GET', 'groups?page_size=1', undefined, undefined, token.trim());
  saveToken(token.trim());
}

// Joins names into a URL path. A name may itself contain a slash.
export const encodePath = (...names) => names.map(encodeURIComponent).join('/');

export const get = (url, query = {}) => request('GET', url + queryString(query));
export const post = (url, body) => request('POST', url, body);
export const put = (url, body, revision) => request('PUT', url, body, revision);
export const patch = (url, body) => request('PATCH', url, body);
export const remove = (url, query = {}) => request('DELETE', url + queryString(query));

export function queryString(query) {
  const params = Object.entries(query).filter(([, value]) => value !== '' && value !== undefined);
  return params.length ? `?${new URLSearchParams(params)}` : '';
}

async function request(method, url, body, revision, token = sessionStorage.getItem(TOKEN_KEY)) {
  const headers = { authorization: `Bearer ${token}` };
  if (body !== undefined) headers['content-type'] = 'application/json';
  if (revision !== undefined) headers['if-match'] = `"${revision}"`;
  let response;
  try {
    const signal = AbortSignal.timeout(35_000);
    response = await fetch(`/v1/${url}`, { method, headers, signal, body: body && JSON.stringify(body) });
  } catch {
    throw new ApiError(0, 'unreachable', t`Cannot reach the gateway.`);
  }
  const payload = response.status === 204 ? {} : await response.json().catch(() => ({}));
  return checkResponse(response.status, payload, token);
}

// Calls `onEvent` with the response for each of `urls`, and again whenever it changes.
// Uses `fetch` because EventSource cannot send an Authorization header.
export async function watch(urls, signal, onEvent) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  const query = new URLSearchParams(urls.map((url) => ['watch', url]));
  // Without `no-store`, the browser makes this request wait for another tab's request to the same URL.
  const response = await fetch(`/v1/events?${query}`, { headers: { authorization: `Bearer ${token}` }, cache: 'no-store', signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partialLine = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (partialLine + chunk.value).split('\n');
    partialLine = lines.pop();
    for (const line of lines.filter((candidate) => candidate.startsWith('data:'))) {
      const event = JSON.parse(line.slice('data:'.length));
      if (event.body.reason === 'response_too_large') return reader.cancel();
      const result = checkResponse(event.status, event.body, token);
      // Avoid an unhandled rejection if no view awaits this result.
      result.catch(() => {});
      if (token === sessionStorage.getItem(TOKEN_KEY)) onEvent(event.watch, result);
    }
  }
}

async function checkResponse(status, payload, token) {
  if (status < 300) return payload;
  // The token is no longer valid, and more requests would only fill the audit log.
  if (status === 401 && token === sessionStorage.getItem(TOKEN_KEY)) {
    clearToken();
    dispatchEvent(new Event('signedout'));
  }
  throw new ApiError(status, payload.reason ?? '', payload.detail ?? t`The gateway returned HTTP ${status}.`);
}
