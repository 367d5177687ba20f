// The page that lists the agents of all groups, with their versions.

import { el, relativeTime, stateBadge, table } from '../dom.js';
import { filterBar } from '../ui/forms.js';
import { card, emptyState, pageHeader } from '../ui/layout.js';
import { pagedList } from '../ui/paged-list.js';
import { href, query } from '../router.js';
import { statusFilter } from '../ui/state-filter.js';
import { t } from '../i18n.js';

const STATUSES =
  ['no_response', 'degraded', 'awaiting_approval', 'draining', 'disabled', 'paused', 'active', 'awaiting_setup', 'revoked'];

/** @param {PageQuery} query */
const filters = ({ search, status, version, customer }) => ({ search, status, version, customer });

/** @param {Api.Agent} agent */
function lastSeen({ tunnels, conditions, last_seen_time: time }) {
  const isOnline = tunnels > 0 || conditions.some(({ code }) => code === 'via_peer_gateway');
  return isOnline ? t`Now` : time && relativeTime(time);
}

// Shows the page.
export function show() {
  /** @param {PageQuery} values */
  const parameters = (values) => ({ ...filters(values), exclude_revoked: !values.status });
  const list = pagedList('agents', parameters, agentTable);
  const { customer } = query();
  return [
    pageHeader(customer ? t`Agents of ${customer}` : t`Agents`, {
      crumbs: customer ? [[t`All agents`, '#/agents']] : [],
      description: t`An agent runs at a site, and connects sessions to the services there.`,
    }),
    card('', filterBar([['search', t`Search`], statusFilter('status', STATUSES), ['version', t`Version`]], list.restart),
      list),
  ];
}

/** @param {Api.ListAgents} page */
function agentTable({ agents, total_size: total }) {
  const isFiltered = Object.values(filters(query())).some(Boolean);
  return [
    table(t`Agents`, [
      [t`Name`, (agent) =>
        [el('a', { href: href('agents', agent.id) }, agent.name), el('div', { class: 'soft' }, agent.display_name)]],
      [t`Group`, ({ group }) => el('a', { href: href('groups', group) }, group)],
      [t`Status`, ({ status }) => stateBadge(status)],
      [t`Address`, ({ remote_address: address }) => address && el('code', {}, address)],
      [t`Version`, ({ version }) => version],
      [t`Platform`, ({ platform }) => platform],
      [t`Last seen`, lastSeen],
    ], agents, isFiltered ? t`No agents match these filters.` :
      emptyState(t`No agents yet`, t`Open a group and select “Add agent” to get an install command.`)),
    total > 0 && el('p', { class: 'soft' }, total === 1 ? t`1 agent` : t`${total} agents`),
  ];
}
