// The page of one agent.

import { agentActions, approveAgent, needsApproval } from './agent-actions.js';
import { encodePath, get, patch } from '../api.js';
import { formDialog } from '../ui/dialog.js';
import { actionButton, el, formatBytes, formatMillis, relativeTime, sentenceCase, stateBadge, table } from '../dom.js';
import { readGroup } from '../groups/group-data.js';
import { callout, card, facts, pageHeader, tabLinks } from '../ui/layout.js';
import { liveView } from '../live.js';
import { menu } from '../ui/menu.js';
import { metadataChanges, metadataFacts, metadataFields } from '../ui/metadata.js';
import { pathBadge, peerPath } from '../groups/peer-links.js';
import { conditionProblem, problemsCard } from '../groups/problems.js';
import { formatThroughput, sumRates, throughput } from '../ui/rates.js';
import { resourceHealth } from '../resources/resource-health.js';
import { href } from '../router.js';
import { healthCell } from '../tables.js';
import { trafficCharts } from '../groups/traffic.js';
import { can, whoami } from '../user.js';
import { t, translate } from '../i18n.js';

/** @typedef {Api.Agent & {group_id: string}} Agent */
/** @typedef {[label: string, content: (agent: Agent) => Child | Promise<Child>]} AgentTab */

const MAX_RESOURCES = 50;
const USAGE_LABELS = { cpu: t`CPU`, memory: t`Memory`, files: t`Open files`, disk: t`Disk` };
// By path: the label, and a function from the agent to the tab's content.
const TABS = new Map(/** @type {[string, AgentTab][]} */ ([
  ['', [t`Overview`, overviewTab]],
  ['sessions', [t`Sessions`, async ({ id }) => (await import('../sessions/sessions.js')).sessionList({ agent: id })]],
  ['log', [t`Log`, async (agent) => (await import('./log.js')).logTab(agent)]],
]));

/** @param {{id: string}} agent */
const pathOf = ({ id }) => encodePath('agents', id);

// Shows one tab of the agent with the given ID or name.
/** @param {string} id */
export async function show(id, tab = '') {
  if (!TABS.has(tab)) throw Object.assign(new Error(t`The console has no page at this address.`), { status: 404 });
  const agent = await get(pathOf({ id }));
  if (agent.status === 'revoked') {
    return [
      pageHeader(agent.name, { crumbs: [[t`Groups`, href('groups')]], status: stateBadge(agent.status) }),
      callout('info', t`This agent was revoked from group ${agent.group}, and can no longer connect.`),
    ];
  }
  const { id: groupId } = await get(encodePath('groups', agent.group));
  const [, content] = /** @type {AgentTab} */ (TABS.get(tab));
  const body = await content({ ...agent, group_id: groupId });
  /** @param {[Api.Agent, Api.GroupStatus | undefined]} responses */
  const render = ([latest, status]) => {
    const member = status?.members.find((candidate) => candidate.id === agent.id);
    return header({ ...member, ...latest, group_id: groupId }, tab, () => view.refresh());
  };
  /** @param {Read} read */
  const load = (read) => Promise.all([read(pathOf(agent)), read(encodePath('groups', groupId, 'status'))]);
  /** @type {View} */
  const view = liveView(load, render, render([agent, undefined]));
  return [view, body];
}

/** @param {Agent} agent @param {string} current @param {Action} refresh */
function header(agent, current, refresh) {
  const edit = () => formDialog(t`Edit agent ${agent.name}`, metadataFields(agent), t`Save`, async (values) => {
    await patch(pathOf(agent), metadataChanges(agent, values));
    await refresh();
  });
  const mayApprove = can('admin') && needsApproval(agent);
  return [
    pageHeader(agent.name, {
      crumbs: [[t`Groups`, href('groups')], [agent.group, href('groups', agent.group_id, 'agents')]],
      status: stateBadge(agent.status),
      description: agent.display_name,
      actions: [
        mayApprove && actionButton(t`Approve`, () => approveAgent(agent, refresh), { kind: 'primary' }),
        can('operator') && actionButton(t`Edit`, edit),
        menu(agent.name, agentActions(agent, refresh)),
      ],
    }),
    tabLinks(t`Agent`, [...TABS].map(([path, [label]]) => (path !== 'log' || can('operator')) &&
      [label, path ? href('agents', agent.id, path) : href('agents', agent.id), path === current])),
  ];
}

/** @param {Agent} agent */
function overviewTab({ id, group_id: groupId }) {
  /** @param {Read} read */
  const load = (read) => Promise.all([read(pathOf({ id })), readGroup(read, groupId)]);
  /** @type {View} */
  const view = liveView(load, ([agent, data]) => {
    const { status, topology } = data;
    const member = status.members.find((candidate) => candidate.id === id);
    return [
      problemsCard(agent.conditions.map((condition) => conditionProblem(condition))),
      el('div', { class: 'parts', 'data-key': 'details' },
        card(t`Details`, details(agent, member)),
        member && [
          trafficCharts(data, view.refresh, id),
          el('div', { class: 'columns' }, linksCard(member, status, topology), resourcesCard(member, status, topology)),
        ]),
    ];
  });
  return view;
}

/** @param {Api.Agent} agent @param {Api.GroupMember | undefined} member */
function details(agent, member) {
  const { gateway_version: gatewayVersion } = whoami();
  const isOnline = !['no_response', 'awaiting_approval'].includes(agent.status);
  /** @param {string} text */
  const code = (text) => text && el('code', {}, text);
  const differs = agent.version && agent.version !== gatewayVersion;
  return facts([
    [t`ID`, code(agent.id)],
    [t`Version`, [agent.version, differs && el('div', { class: 'soft' }, t`The gateway runs ${gatewayVersion}`)]],
    [t`Platform`, agent.platform],
    [t`Connects from`, code(agent.remote_address)],
    [t`Connects to`, agent.gateway_urls.map((url) => el('div', {}, code(url)))],
    [t`Peer address`, code(agent.peer_address)],
    [t`Last seen`, isOnline ? t`Now` : relativeTime(agent.last_seen_time)],
    [t`Enrolled`, [relativeTime(agent.enroll_time), agent.ephemeral && ` (${t`ephemeral`})`]],
    [t`Certificate expires`, relativeTime(agent.certificate_expire_time)],
    [t`Raft role`, member && translate(sentenceCase(member.role))],
    [t`Routing`, member && t`Weight ${member.weight}, tier ${member.tier}`],
    [t`Routing labels`, agent.routing_labels.map((label) => el('div', {}, code(label)))],
    [t`Bandwidth limit`, member?.bandwidth],
    ...metadataFacts({ ...agent, display_name: '' }),
    ...(isOnline ? member?.usage ?? [] : []).filter(({ limit }) => limit > 0).map(usageFact),
  ]);
}

/** @param {Api.SystemUsage} usage @returns {Fact} */
function usageFact({ kind, used, limit }) {
  const label = USAGE_LABELS[kind] ?? kind;
  const format = kind === 'files' ? String : formatBytes;
  const text = kind === 'cpu' ? `${Math.round(100 * used / limit)}%` : t`${format(used)} of ${format(limit)}`;
  return [label, [text, el('meter', { value: used / limit, high: 0.85, optimum: 0, 'aria-label': label })]];
}

/** @param {Api.GroupMember} member @param {Api.GroupStatus} status @param {Api.Topology} topology */
function linksCard(member, { members }, { tunnels, peer_links: links }) {
  /** @type {{id: string, to: Child, type: string, path: Child, rtt?: string}[]} */
  const rows = [
    ...tunnels.filter(({ agent_id: id }) => id === member.id).map(({ gateway, count, rtt }) =>
      ({ id: gateway, to: gateway, type: t`Gateway`, path: count === 1 ? t`1 tunnel` : t`${count} tunnels`, rtt })),
    ...members.filter(({ id, role }) => id !== member.id && role !== 'none').map(({ id, name }) => ({
      id, to: el('a', { href: href('agents', id) }, name), type: t`Peer`,
        path: pathBadge(peerPath(links, member.id, id)),
    })),
  ];
  return card(t`Connections`, table(t`Connections`, [
    [t`To`, (row) => row.to],
    [t`Type`, (row) => row.type],
    [t`Path`, (row) => row.path],
    [t`RTT`, (row) => formatMillis(row.rtt), 'number'],
  ], rows, t`This agent has no connections.`));
}

/** @param {Api.GroupMember} member @param {Api.GroupStatus} status @param {Api.Topology} topology */
function resourcesCard(member, { resources, group_id: group }, { edges }) {
  const rows = resources.map((resource) => ({ name: resource.name, health: resourceHealth(member, resource) }))
    .sort((a, b) => Number(!a.health.detail) - Number(!b.health.detail)).slice(0, MAX_RESOURCES);
  /** @param {{name: string}} row */
  const ratesOf = ({ name }) => sumRates(edges.filter((edge) => edge.agent_id === member.id && edge.resource === name));
  return card(t`Resources`, table(t`Resources`, [
    [t`Resource`, ({ name }) => el('a', { href: href('groups', group, 'resources', name) }, name)],
    [t`Health`, ({ health }) => healthCell(health)],
    [t`Sessions`, (row) => ratesOf(row).sessions, 'number'],
    [t`Throughput`, (row) => formatThroughput(throughput(ratesOf(row))), 'number'],
  ], rows, t`This group has no resources yet.`),
  rows.length < resources.length &&
    el('p', { class: 'soft' }, t`Showing ${rows.length} of ${resources.length} resources`));
}
