// The health of a resource, overall and on one agent.

import { colorBadge } from '../dom.js';
import { t } from '../i18n.js';

// Returns the color and the text that sum up from how many agents a resource is reachable.
/** @param {Api.Resource} resource */
export function reachability({ healthy_agents: up, total_agents: total, pending_agents: pending, conditions }) {
  if (conditions.some(({ severity }) => severity === 'critical')) return { kind: 'bad', text: t`Unavailable` };
  if (!up && pending) return { kind: 'neutral', text: t`Checking` };
  const text = total === 1 ? t`${up} of 1 agent` : t`${up} of ${total} agents`;
  return { kind: (!up && 'bad') || (up < total && 'warn') || 'good', text };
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
