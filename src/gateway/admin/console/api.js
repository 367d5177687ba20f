// The REST API, with the token of whoever has signed in. The token lives as long as the tab.

import { t } from './words.js';

const KEY = 'warren-token';

export class Problem extends Error {
  constructor(status, reason, detail) {
    super(detail);
    Object.assign(this, { status, reason });
  }
}

export const isSignedIn = () => sessionStorage.getItem(KEY) !== null;
export const keep = (token) => sessionStorage.setItem(KEY, token);
const forget = () => sessionStorage.removeItem(KEY);

// A session of the company's login ends at the gateway, too. Any other token stays good.
export function signOut() {
  remove('auth/session').catch(() => {});
  forget();
}

// Keeps the token only if the gateway knows it.
export async function signIn(token) {
  await ask('GET', 'groups?page_size=1', undefined, undefined, token.trim());
  keep(token.trim());
}

// A path of names, of which each may have a slash.
export const path = (...names) => names.map(encodeURIComponent).join('/');

export const get = (what, query = {}) => ask('GET', what + search(query));
export const post = (what, body) => ask('POST', what, body);
export const put = (what, body, revision) => ask('PUT', what, body, revision);
export const remove = (what, query = {}) => ask('DELETE', what + search(query));

export function search(query) {
  const named = Object.entries(query).filter(([, value]) => value !== '' && value !== undefined);
  return named.length ? `?${new URLSearchParams(named)}` : '';
}

async function ask(method, what, body, revision, token = sessionStorage.getItem(KEY)) {
  const headers = { authorization: `Bearer ${token}` };
  if (body !== undefined) headers['content-type'] = 'application/json';
  if (revision !== undefined) headers['if-match'] = `"${revision}"`;
  let answer;
  try {
    const signal = AbortSignal.timeout(35_000);
    answer = await fetch(`/v1/${what}`, { method, headers, signal, body: body && JSON.stringify(body) });
  } catch {
    throw new Problem(0, 'unreachable', t`Cannot reach the gateway.`);
  }
  const said = answer.status === 204 ? {} : await answer.json().catch(() => ({}));
  return outcome(answer.status, said, token);
}

// Tells `hear` each call's answer, as `get` would give it, and again when it changes. The browser's EventSource cannot send a token.
export async function watch(calls, signal, hear) {
  const token = sessionStorage.getItem(KEY);
  const query = new URLSearchParams(calls.map((call) => ['watch', call]));
  // The browser's cache would have a tab wait for another one with the same address.
  const answer = await fetch(`/v1/events?${query}`, { headers: { authorization: `Bearer ${token}` }, cache: 'no-store', signal });
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
    const lines = (rest + piece.value).split('\n');
    rest = lines.pop();
    for (const line of lines.filter((one) => one.startsWith('data:'))) {
      const event = JSON.parse(line.slice('data:'.length));
      if (event.body.reason === 'response_too_large') return reader.cancel();
      const told = outcome(event.status, event.body, token);
      // Nobody may be left who reads it.
      told.catch(() => {});
      if (token === sessionStorage.getItem(KEY)) hear(event.watch, told);
    }
  }
}

async function outcome(status, said, token) {
  if (status < 300) return said;
  // The token has ended. Asking on would only fill the audit.
  if (status === 401 && token === sessionStorage.getItem(KEY)) {
    forget();
    dispatchEvent(new Event('signedout'));
  }
  throw new Problem(status, said.reason ?? '', said.detail ?? t`The gateway returned HTTP ${status}.`);
}
