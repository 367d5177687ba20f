// The health of a resource, overall and on one agent.

import { colorBadge, serviceKind, stateLabel } from '../dom.js';
import { t, translate } from '../i18n.js';

// Returns the color and the text of a resource's state. For one that works, the text counts its agents.
/** @param {Api.Resource} resource */
export function reachability(resource) {
  const { state, healthy_agents: up, total_agents: total, pending_agents: pending } = resource;
  const kind = serviceKind(resource);
  if (state === 'unknown' && pending) return { kind, text: t`Checking` };
  if (state !== 'healthy' && state !== 'at_risk') return { kind, text: translate(stateLabel(state)) };
  return { kind, text: total === 1 ? t`${up} of 1 agent` : t`${up} of ${total} agents` };
}

// A badge for `reachability`.
/** @param {Api.Resource} resource */
export function reachabilityBadge(resource) {
  const { kind, text } = reachability(resource);
  return colorBadge(kind, text);
}

// Returns { status, detail } for a resource on one agent, { label } if the agent does not serve it, or no status if
// its health is unknown. The API lists only problems. Their absence means "up" only if the agent is online and has run
// its health checks.
/** @param {Api.GroupMember} member @param {Api.Resource} resource @returns {HealthReport} */
export function resourceHealth(member, resource) {
  if (!resource.selected_agent_ids.includes(member.id)) return { label: t`Not selected` };
  const health = member.problems.find((problem) => problem.resource === resource.name)?.health;
  if (member.status === 'no_response' || (!health && resource.pending_agents)) return {};
  return health ? { status: health.status, detail: health.message } : { status: 'up' };
}
