// Tables that the console and an agent's own page both show.

import { ago, badge, bytes, make, table } from './dom.js';
import { t } from './words.js';

const ROWS_MAX = 50;
const VERDICTS = { up: ['good', t`Reachable`], suspect: ['warn', t`Unstable`], down: ['bad', t`Unreachable`] };

// Labels for session outcomes and connection results. A code that reads well as it is needs no entry.
const OUTCOMES = {
  ok: 'Connected',
  caller_disconnected: 'Client disconnected',
  target_reset: 'Reset by target',
  peer_restarted: 'Agent restarted',
  revoked: 'Access revoked',
  draining: 'Agent draining',
  refused: 'Connection refused',
  timeout: 'Connection timed out',
  unreachable: 'Target unreachable',
  dns_failed: 'DNS lookup failed',
  denied: 'Denied by egress policy',
  login_failed: 'Database login failed',
  secret_not_allowed: 'Secret not allowed',
  busy: 'Agent at capacity',
  agent_timeout: 'Agent not responding',
  no_tunnel: 'Agent not connected',
  caller_denied: 'Source address not allowed',
  resource_not_allowed: 'Resource not allowed for token',
  port_closed: 'Port closed (target down)',
  session_limit: 'Session limit reached',
  stopping: 'Gateway shutting down',
  unknown: 'Failed to resume session',
  overflow: 'Buffer limit exceeded',
  internal: 'Internal error',
  other: 'Unknown error',
};

// Falls back to the code itself, with spaces: a newer gateway or agent may report codes that are not listed.
export const codeLabel = (labels, code) => (Object.hasOwn(labels, code) ? labels[code] : code.replaceAll('_', ' '));
export const outcomeLabel = (code) => codeLabel(OUTCOMES, code).replace(/^./, (first) => first.toUpperCase());
export const outcomeBadge = (code) => badge(code, outcomeLabel(code));

// `name` gives a session's first cell.
export function sessionRows(sessions, name) {
  return table(t`Sessions`, [
    [t`Session`, name],
    [t`Resource`, (session) => session.resource],
    [t`Caller`, (session) => session.caller_name || session.caller_address],
    [t`Agent`, (session) => session.agent_name],
    [t`Started`, (session) => ago(session.start_time)],
    [t`Sent`, (session) => bytes(session.bytes_to_target), 'number'],
    [t`Received`, (session) => bytes(session.bytes_to_caller), 'number'],
    [t`Status`, (session) => [outcomeBadge(session.outcome), make('div', { class: 'soft' }, session.message)]],
  ], sessions, t`No sessions to show.`);
}

// Which member reaches which resource, those with most troubles first. `judge` gives a `verdict` and its `detail`, or nothing.
export function reach({ members, resources }, judge) {
  if (!members.length || !resources.length) return [];
  const rows = resources.toSorted((one, other) => other.problems.length - one.problems.length).slice(0, ROWS_MAX);
  const columns = members.map((member) => [member.name || member.id, (resource) => verdict(judge(member, resource))]);
  return [make('section', {}, make('h2', {}, t`Resource health by agent`),
    table(t`Resource health by agent`, [[t`Resource`, (resource) => resource.name], ...columns], rows),
    rows.length < resources.length ? make('p', { class: 'soft' }, t`Showing ${rows.length} of ${resources.length} resources`) : '')];
}

export function verdict(judged) {
  const [kind, text] = VERDICTS[judged?.verdict] ?? ['', t`Unknown`];
  return [make('span', { class: `badge ${kind}` }, text), make('div', { class: 'soft' }, judged?.detail)];
}
