// A session's path from the caller to the target, with the hop at which it failed.

import { el } from '../dom.js';
import { icon } from '../ui/icons.js';
import { href } from '../router.js';
import { isFailure } from '../tables.js';
import { t } from '../i18n.js';

const [CALLER, GATEWAY, AGENT, TARGET] = [0, 1, 2, 3];
const FAILURES_BY_HOP = [
  ['revoked', 'token_expired', 'caller_stalled'],
  ['session_limit', 'stopping', 'store_unavailable', 'tunnel_limit', 'dedicated_port_unverified', 'terminated'],
  ['no_agent_available', 'agent_timeout', 'tunnel_lost', 'peer_restarted', 'busy', 'max_sessions', 'draining'],
  ['refused', 'timeout', 'unreachable', 'dns_failed', 'login_failed', 'login_unavailable', 'target_reset', 'port_closed'],
];

/** @param {Api.Session} session */
function failingHop({ outcome, attempts, agent_name: agent }) {
  if (!isFailure(outcome)) return undefined;
  const hop = FAILURES_BY_HOP.findIndex((outcomes) => outcomes.includes(outcome));
  // Any other code is the agent's own refusal or, if no agent was tried, a rejection of the caller.
  if (hop < 0) return attempts.length || agent ? AGENT : CALLER;
  return hop;
}

/** @param {Api.Session} session @param {number | undefined} failing */
function furthestHop({ outcome, attempts }, failing) {
  if (outcome === 'closed' || attempts.some(({ result }) => result === 'ok')) return TARGET;
  return Math.max(failing ?? GATEWAY, attempts.length ? AGENT : GATEWAY);
}

// Links to the session's resource. Empty if a rejected caller named no known resource.
/** @param {Api.Session} session */
export const resourceLink = ({ group, resource }) =>
  resource && el('a', { href: href('groups', group, 'resources', resource) }, resource);

// Links to an agent of a session or an attempt. A forwarded session has only the name of the peer gateway.
/** @param {Api.Session | Api.Attempt | Api.Candidate} source */
export const agentLink = ({ agent_id: id, agent_name: name }) =>
  (id ? el('a', { href: href('agents', id) }, name || id) : name);

/** @param {string} name */
const callerLink = (name) => el('a', { href: href('callers', { search: name.split('/').at(-1) }) }, name);

// Shows the path. `target` is the resource's target address, if known.
/** @param {Api.Session} session @param {string | undefined} target */
export function sessionPath(session, target) {
  const failing = failingHop(session);
  const furthest = furthestHop(session, failing);
  const { caller_name: caller, caller_address: address } = session;
  /** @type {[symbol: string, role: string, name: Child, detail?: string][]} */
  const hops = [
    ['callers', t`Caller`, caller ? callerLink(caller) : address, caller && address],
    ['gateways', t`Gateway`, session.gateway],
    ['groups', t`Agent`, agentLink(session), session.group],
    ['overview', t`Target`, resourceLink(session), target],
  ];
  /** @param {number} hop */
  const stateOf = (hop) => {
    if (hop === failing) return ['bad', t`Failed here`];
    // One such record stands for all connections that the operating system refused.
    if (session.outcome === 'port_closed') return ['neutral', t`Not involved`];
    return hop > furthest ? ['neutral', t`Not reached`] : ['good', t`OK`];
  };
  return el('ol', { class: 'hops', 'aria-label': t`Path` }, hops.map(([symbol, role, name, detail], hop) => {
    const [kind, state] = stateOf(hop);
    return el('li', { class: kind },
      el('small', {}, icon(symbol), role), el('strong', {}, name || '–'), el('small', {}, detail),
      el('span', { class: 'hop-state' }, kind !== 'neutral' && icon(kind), state));
  }));
}
