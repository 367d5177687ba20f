// The page of one group: its header and tabs, and the overview tab.

import { encodePath, get } from '../api.js';
import { actionButton, el, serviceBadge } from '../dom.js';
import { eventsCard } from './events.js';
import { readGroup } from './group-data.js';
import { groupName } from './group-table.js';
import { card, emptyState, linkButton, pageHeader, tabLinks } from '../ui/layout.js';
import { liveView } from '../live.js';
import { findLock, lockButton, lockNote } from '../access/lock-actions.js';
import { peerLinks } from './peer-links.js';
import { failuresCard, problemsCard, statusProblems, unreachableNote } from './problems.js';
import { href } from '../router.js';
import { topologyCard } from './topology.js';
import { trafficCharts } from './traffic.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

/** @typedef {[label: string, content: (group: Api.Group) => Child | Promise<Child>]} GroupTab */

const MAX_PROBLEMS = 10;
const MAX_FAILURES = 3;
const MAX_EVENTS = 8;

// By path: the label, and a function from the group to the tab's content.
const TABS = new Map(/** @type {[string, GroupTab][]} */ ([
  ['', [t`Overview`, overviewTab]],
  ['agents', [t`Agents`, async (group) => (await import('./group-agents.js')).agentsTab(group)]],
  ['resources', [t`Resources`, async (group) => (await import('./group-resources.js')).resourcesTab(group)]],
  ['sessions', [t`Sessions`, async ({ id }) => (await import('../sessions/sessions.js')).sessionList({ group: id })]],
  ['secrets', [t`Secrets`, async (group) => (await import('../secrets/secrets.js')).secretsTab(group)]],
  ['config', [t`Config`, async (group) => (await import('./config.js')).configTab(group)]],
  ['settings', [t`Settings`, async (group) => (await import('./group-settings.js')).settingsTab(group)]],
]));

// Shows one tab of the group with the given ID or name.
/** @param {string} id */
export async function show(id, tab = '') {
  if (!TABS.has(tab)) throw Object.assign(new Error(t`The console has no page at this address.`), { status: 404 });
  const group = await get(encodePath('groups', id));
  const [, content] = /** @type {GroupTab} */ (TABS.get(tab));
  const body = await content(group);
  const path = encodePath('groups', group.id);
  /** @param {Read} read */
  const load = (read) => Promise.all([read(path), read(`${path}/status`), findLock(read, 'group', groupName(group))]);
  /** @type {View} */
  const top = liveView(load, ([latest, status, lock]) => [
    header(latest, tab, status, lockButton('group', groupName(group), lock, top.refresh)),
    lockNote(lock),
  ], header(group, tab));
  return [top, body];
}

/** @param {Api.Group} group @param {string} current @param {Api.GroupStatus} [status] @param {Child} [lockAction] */
function header(group, current, status, lockAction) {
  /** @type {Record<string, number | undefined>} */
  const counts = { agents: status?.members.length, resources: status?.resources.length };
  const addAgent = async () => (await import('../agents/add-agent.js')).addAgent(group);
  // The overview tab lists the causes of these states in full.
  const isListed = group.state === 'healthy' || (!current && ['down', 'degraded', 'awaiting_setup'].includes(group.state));
  const online = t`${group.online_agents}/${group.agents} agents online`;
  return [
    pageHeader(groupName(group), {
      crumbs: [[t`Groups`, href('groups')]],
      status: serviceBadge(group),
      description:
        [group.display_name, group.agents > 0 && online, !isListed && group.message].filter(Boolean).join(' · '),
      actions: [
        lockAction,
        can('admin') && actionButton(t`Add agent`, addAgent, { kind: group.agents ? 'quiet' : 'primary' }),
        can('operator') &&
          linkButton(t`Add resource`, href('groups', group.id, 'add-resource'), group.agents ? 'primary' : 'quiet'),
      ],
    }),
    tabLinks(t`Group`, [...TABS].map(([path, [label]]) =>
      [label, path ? href('groups', group.id, path) : href('groups', group.id), path === current, counts[path]])),
  ];
}

/** @param {Api.Group} group */
function overviewTab({ id }) {
  /** @type {View} */
  const view = liveView((read) => readGroup(read, id), (data) => {
    const { status, topology, traffic } = data;
    const problems = statusProblems(status);
    const omitted = problems.length - MAX_PROBLEMS;
    return [
      unreachableNote(traffic.unreachable),
      problemsCard(problems.slice(0, MAX_PROBLEMS), omitted > 0 &&
        el('p', {}, el('a', { href: href('groups', id, 'resources') }, t`${omitted} more problems`))),
      failuresCard(traffic.failures.slice(0, MAX_FAILURES)),
      status.members.length ? el('div', { class: 'parts', 'data-key': 'activity' },
        topologyCard(status, topology, peerLinks(status, topology)),
        trafficCharts(data, view.refresh),
        eventsCard(traffic.markers.slice(0, MAX_EVENTS))) : card('', emptyState(t`No agents yet`,
        t`Select “Add agent” to get an install command. The agent appears here as soon as it connects.`)),
    ];
  });
  return view;
}
