// Tables shared by the console and the agent's status page.

import { relativeTime, colorBadge, formatBytes, el, table } from './dom.js';
import { t, translate } from './i18n.js';

const MAX_ROWS = 50;
/** @type {Record<string, Badge>} */
const HEALTH_BADGES = { up: ['good', t`Reachable`], suspect: ['warn', t`Unstable`], down: ['bad', t`Unreachable`] };

// Labels for session outcomes and connection results. A code that reads well as it is needs no entry.
const OUTCOMES = {
  ok: 'Connected',
  caller_disconnected: 'Client disconnected',
  caller_stalled: 'Client stopped reading',
  retired: 'Closed between transactions',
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
  login_unavailable: 'Database login unavailable',
  secret_not_allowed: 'Secret not allowed',
  busy: 'Agent at capacity',
  agent_timeout: 'Agent not responding',
  no_tunnel: 'Agent offline',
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
/** @param {Record<string, string>} labels @param {string} code */
export const codeLabel = (labels, code) => (Object.hasOwn(labels, code) ? labels[code] : code.replaceAll('_', ' '));
/** @param {string} code */
export const outcomeLabel = (code) => codeLabel(OUTCOMES, code).replace(/^./, (first) => first.toUpperCase());

// Returns whether an outcome or a connection result is an error. A caller that disconnects is not one.
/** @param {string} code */
export const isFailure = (code) => !['ok', 'open', 'closed', 'retired', 'caller_disconnected'].includes(code);

// Returns the color of an outcome or a connection result.
/** @param {string} code */
export const outcomeKind = (code) => (isFailure(code) && 'bad') || (['ok', 'open'].includes(code) ? 'good' : 'neutral');

// A badge that says an outcome in words.
/** @param {string} code */
export const outcomeBadge = (code) => colorBadge(outcomeKind(code), translate(outcomeLabel(code)));

// `name` renders the first cell of each row.
/**
 * @template {Omit<StatusPage.Session, 'trace_id'> & {agent_name?: string}} Row
 * @param {Row[]} sessions
 * @param {(session: Row) => Child} name
 */
export function sessionRows(sessions, name) {
  return table(t`Sessions`, [
    [t`Session`, name],
    [t`Resource`, (session) => session.resource],
    [t`Caller`, (session) => session.caller_name || session.caller_address],
    [t`Agent`, (session) => session.agent_name],
    [t`Started`, (session) => relativeTime(session.start_time)],
    [t`Sent`, (session) => formatBytes(session.bytes_to_target), 'number'],
    [t`Received`, (session) => formatBytes(session.bytes_to_caller), 'number'],
    [t`Status`, (session) => [outcomeBadge(session.outcome), el('div', { class: 'soft' }, session.message)]],
  ], sessions, t`No sessions to show.`);
}

// A table of each resource's health on each agent, with the most problems first.
// `healthOf` returns { status, detail }, { label } if health does not apply, or undefined if it is unknown.
/**
 * @template {{id: string, name: string}} Member
 * @template {{name: string, problems: unknown[]}} Resource
 * @param {{members: Member[], resources: Resource[]}} group
 * @param {(member: Member, resource: Resource) => HealthReport | undefined} healthOf
 */
export function healthMatrix({ members, resources }, healthOf) {
  if (!members.length || !resources.length) return [];
  const rows = resources.toSorted((a, b) => b.problems.length - a.problems.length).slice(0, MAX_ROWS);
  /** @type {Column<Resource>[]} */
  const columns = members.map((member) =>
    [member.name || member.id, (resource) => healthCell(healthOf(member, resource))]);
  return [el('section', {}, el('h2', {}, t`Resource health by agent`),
    table(t`Resource health by agent`, [[t`Resource`, (resource) => resource.name], ...columns], rows),
    rows.length < resources.length ?
      el('p', { class: 'soft' }, t`Showing ${rows.length} of ${resources.length} resources`) : '')];
}

/** @param {HealthReport | undefined} report */
export function healthCell(report) {
  const [kind, text] = HEALTH_BADGES[report?.status ?? ''] ?? ['', report?.label ?? t`Unknown`];
  return [el('span', { class: `badge ${kind}` }, text), el('div', { class: 'soft' }, report?.detail)];
}
