// The tab that lists a group's agents.

import { agentActions } from '../agents/agent-actions.js';
import { el, formatMillis, sentenceCase, stateBadge, table } from '../dom.js';
import { readGroup } from './group-data.js';
import { card, emptyState } from '../ui/layout.js';
import { liveView } from '../live.js';
import { menu } from '../ui/menu.js';
import { formatThroughput, sumRates, throughput } from '../ui/rates.js';
import { href } from '../router.js';
import { can } from '../user.js';
import { t, translate } from '../i18n.js';

// The badge already says that an agent is offline, so this says why.
/** @param {Api.Condition} condition */
const shortCause = ({ code, message }) => message.split(': ')[code === 'no_tunnel' ? 1 : 0];

// Returns the tab's content.
/** @param {Api.Group} group */
export function agentsTab({ id }) {
  /** @type {View} */
  const view = liveView((read) => readGroup(read, id), ({ status, topology }) => {
    /** @param {Api.GroupMember} agent */
    const ratesOf = (agent) => sumRates(topology.edges.filter((edge) => edge.agent_id === agent.id));
    /** @param {Api.GroupMember} agent */
    const actions = (agent) => menu(agent.name, [
      can('operator') && { label: t`View log`, href: href('agents', agent.id, 'log') },
      ...agentActions({ ...agent, group_id: id }, view.refresh),
    ]);
    return table(t`Agents`, [
      [t`Name`, (agent) =>
        [el('a', { href: href('agents', agent.id) }, agent.name), el('div', { class: 'soft' }, agent.display_name)]],
      [t`Status`, ({ status: state, conditions: [cause] }) =>
        [stateBadge(state), cause && el('div', { class: 'soft' }, shortCause(cause))]],
      [t`Raft role`, (agent) => translate(sentenceCase(agent.role))],
      [t`Version`, (agent) => agent.version],
      [t`Sessions`, (agent) => ratesOf(agent).sessions, 'number'],
      [t`Throughput`, (agent) => formatThroughput(throughput(ratesOf(agent))), 'number'],
      [t`RTT`, (agent) => formatMillis(agent.rtt), 'number'],
      [t`Weight`, (agent) => agent.weight, 'number'],
      status.members.some(({ tier }) => tier) && [t`Tier`, (agent) => agent.tier, 'number'],
      [t`Actions`, actions, 'actions'],
    ], status.members, emptyState(t`No agents yet`, t`Select “Add agent” to get an install command.`));
  });
  return card('', view);
}
