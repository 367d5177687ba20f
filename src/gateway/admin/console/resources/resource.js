// The page of one resource.

import { encodePath, get } from '../api.js';
import { el } from '../dom.js';
import { readGroup } from '../groups/group-data.js';
import { accessLabel, connectButton, targetOf, typeLabel } from '../groups/group-resources.js';
import { groupName } from '../groups/group-table.js';
import { card, emptyState, facts, pageHeader } from '../ui/layout.js';
import { liveView } from '../live.js';
import { menu } from '../ui/menu.js';
import { metadataFacts } from '../ui/metadata.js';
import { failuresCard, problemsCard, statusProblems } from '../groups/problems.js';
import { rateStats, sumRates } from '../ui/rates.js';
import { resourceActions } from './resource-actions.js';
import { reachabilityBadge } from './resource-health.js';
import { go, href } from '../router.js';
import { sessionList } from '../sessions/sessions.js';
import { topologyCard } from '../groups/topology.js';
import { t } from '../i18n.js';

const POLICIES = {
  p2c: t`Better of two random agents`,
  round_robin: t`Round robin`,
  least_sessions: t`Fewest sessions`,
  sticky: t`Sticky`,
  active_standby: t`Active and standby`,
};

// Shows the resource `name` of the group with the given ID or name.
/** @param {string} groupId @param {string} name */
export async function show(groupId, name) {
  const path = encodePath('groups', groupId);
  const [group, initial] = await Promise.all([get(path), get(`${path}/${encodePath('resources', name)}`)]);
  const view = liveView((read) => readGroup(read, group.id), (data) => {
    const resource = data.status.resources.find((candidate) => candidate.name === name);
    if (resource) return [header(group, resource), content(resource, data)];
    return [pageHeader(name, { crumbs: crumbs(group) }), card('', emptyState('', t`This resource has been deleted.`))];
  }, header(group, initial));
  return [view, el('h2', {}, t`Sessions`), sessionList({ group: group.id, resource: name })];
}

/** @param {Api.Group} group */
const crumbs = (group) => [[t`Groups`, href('groups')], [groupName(group), href('groups', group.id, 'resources')]];

/** @param {Api.Group} group @param {Api.Resource} resource */
function header(group, resource) {
  const items = resourceActions(group, resource, () => go('groups', group.id, 'resources'));
  return pageHeader(resource.name, {
    crumbs: crumbs(group),
    status: reachabilityBadge(resource),
    description: [typeLabel(resource), resource.display_name, resource.description].filter(Boolean).join(' · '),
    actions: [connectButton(group, resource, 'primary'), menu(resource.name, items)],
  });
}

/** @param {Api.Resource} resource @param {GroupData} data */
function content(resource, { status, topology, traffic }) {
  const own = { ...status, resources: [resource] };
  const edges = topology.edges.filter((edge) => edge.resource === resource.name);
  const here = href('groups', status.group_id, 'resources', resource.name);
  const problems = statusProblems(own)
    .map((problem) => ({ ...problem, links: problem.links?.filter(([, link]) => link !== here) }));
  const warnings = resource.warnings.map((detail) => ({ kind: 'info', title: t`Check the settings`, detail }));
  return [
    problemsCard([...problems, ...warnings]),
    failuresCard(traffic.failures.filter((failure) => failure.resource === resource.name)),
    el('div', { class: 'parts', 'data-key': 'details' },
      el('dl', { class: 'stats' }, rateStats(sumRates(edges))),
      card(t`Details`, details(resource, status.group_id)),
      topologyCard(own, { ...topology, edges })),
  ];
}

/** @param {Api.FailingTarget} failure */
function failingTarget({ target, agent_name: agent, message }) {
  return el('div', {}, t`${target} from ${agent}: ${message}`);
}

/** @param {Api.Resource} resource @param {string} group */
function details(resource, group) {
  /** @param {string | undefined} text */
  const code = (text) => text && el('div', {}, el('code', {}, text));
  const login = /** @type {SettingsByType} */ (resource)[resource.type];
  const secret = login?.password?.secret;
  const check = resource.health_check;
  return facts([
    [t`Target`, code(targetOf(resource))],
    [t`Fallback targets`, resource.fallback_targets.map(code)],
    [t`Targets not in use`, resource.failing_targets.map(failingTarget)],
    [t`Gateway address`, [...new Set([resource.host, resource.listen])].map((address) => code(address))],
    [t`Access`, accessLabel(resource)],
    [t`Account`, code(login?.user)],
    [t`Password secret`, secret && el('a', { href: href('groups', group, 'secrets') }, secret)],
    [t`Database`, code(login?.database)],
    [t`Load balancing`, POLICIES[resource.policy]],
    [t`Health checks`, check?.disabled ? t`Off` : (check?.interval && t`Every ${check.interval}`) || t`On`],
    [t`Health check request`, code(check?.path ? `GET ${check.path}` : check?.send)],
    [t`Expected response`, code(check?.status ?? check?.expect)],
    [t`Required server`, check?.writable && t`Accepts writes`],
    [t`Session limit`, resource.max_sessions],
    [t`Maximum session age`, resource.max_session_age],
    [t`Bandwidth limit`, resource.bandwidth],
    [t`Compression`, resource.compression === 'zstd' && 'zstd'],
    [t`Last changed`, t`Revision ${resource.revision}`],
    ...metadataFacts({ ...resource, display_name: '' }),
  ]);
}
