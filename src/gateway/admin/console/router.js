// Maps the URL fragment, such as `#/sessions?group=site-1`, to a page and its filters.

import { encodePath, queryString } from './api.js';

// Each route is [path, module, sidebar section]. The module's `show` receives the segments that match `*`.
// The first match wins.
export const ROUTES = [
  ['', 'overview'],
  ['search', 'search'],
  ['groups', 'groups/groups'],
  ['groups/*/add-resource', 'resources/resource-form'],
  ['groups/*/resources/*/edit', 'resources/resource-form'],
  ['groups/*/resources/*', 'resources/resource'],
  ['groups/*/*', 'groups/group'],
  ['groups/*', 'groups/group'],
  ['agents', 'agents/agents'],
  ['agents/*', 'agents/agent', 'groups'],
  ['agents/*/*', 'agents/agent', 'groups'],
  ['resources', 'resources/resources'],
  ['sessions', 'sessions/sessions'],
  ['sessions/*', 'sessions/session'],
  ['callers', 'access/callers'],
  ['customers', 'access/customers'],
  ['customers/*', 'access/customer'],
  ['locks', 'access/locks'],
  ['users', 'access/users'],
  ['tokens', 'access/tokens'],
  ['gateways', 'operations/gateways'],
  ['updates', 'operations/updates'],
  ['webhooks', 'operations/webhooks'],
  ['webhooks/*', 'operations/webhook'],
  ['notifications', 'operations/notifications'],
  ['audit', 'operations/audit'],
  ['help', 'help'],
];

function splitFragment() {
  const [, path, search] = /** @type {RegExpMatchArray} */ (location.hash.match(/^#?\/?([^?]*?)\/?(?:\?(.*))?$/s));
  return { path, search };
}

// Returns { module, parameters, section } for the current URL, or undefined if no page matches.
export function currentRoute() {
  const segments = splitFragment().path.split('/');
  for (const [pattern, module, section = segments[0]] of ROUTES) {
    const parts = pattern.split('/');
    if (parts.length !== segments.length || parts.some((part, at) => part !== '*' && part !== segments[at])) continue;
    return { module, section, parameters: segments.filter((_, at) => parts[at] === '*').map(decodeURIComponent) };
  }
  return undefined;
}

// Builds a link to a page, as in href('groups', id, 'agents') or href('sessions', { failed: true }).
/** @param {...(string | QueryParams)} parts */
export function href(...parts) {
  const filters = typeof parts.at(-1) === 'object' ? /** @type {QueryParams} */ (parts.pop()) : {};
  return `#/${encodePath(.../** @type {string[]} */ (parts))}${queryString(filters)}`;
}

// Opens a page. Takes the same arguments as `href`.
/** @param {...(string | QueryParams)} parts */
export function go(...parts) {
  location.hash = href(...parts);
}

// Returns the query parameters of the current page, as strings.
/** @returns {PageQuery} */
export const query = () => Object.fromEntries(new URLSearchParams(splitFragment().search));

// Changes query parameters without reloading the page. An empty or false value removes a parameter.
/** @param {QueryParams} changes */
export function setQuery(changes) {
  const kept = Object.entries({ ...query(), ...changes }).filter(([, value]) => value !== false);
  history.replaceState(null, '', `#/${splitFragment().path}${queryString(Object.fromEntries(kept))}`);
}
