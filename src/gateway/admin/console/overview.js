// The home page: current traffic, what needs attention, the groups and recent events, from one API call.

import { el, severityKind } from './dom.js';
import { eventsCard } from './groups/events.js';
import { createGroupButton, groupName, groupTable, noGroups } from './groups/group-table.js';
import { card, pageHeader } from './ui/layout.js';
import { liveView } from './live.js';
import { failureProblem, problemsCard, unreachableNote } from './groups/problems.js';
import { currentRange, rangeButtons, rateStats, stat } from './ui/rates.js';
import { href } from './router.js';
import { t } from './i18n.js';

/** @typedef {Problem & {isDown?: boolean, isOutage?: boolean}} RankedProblem */

const MAX_GROUPS = 10;
const MAX_PROBLEMS = 8;
const MAX_EVENTS = 7;

// Shows the page.
export function show() {
  /** @param {Read} read */
  const load = (read) => read('overview', { range: currentRange(), page_size: MAX_GROUPS });
  /** @type {View} */
  const view = liveView(load, (overview) => [
    pageHeader(t`Overview`, { actions: [rangeButtons(view.refresh), createGroupButton()] }),
    overview.total_size ? content(overview) : card('', noGroups()),
  ], pageHeader(t`Overview`));
  return view;
}

/** @param {Api.Overview} overview */
function content(overview) {
  const { groups, total_size: total, unhealthy_size: unhealthy, online_agents: online, agents } = overview;
  const { awaiting_setup_size: waiting, healthy_size: healthy } = overview;
  const health = (unhealthy && t`${unhealthy} of ${total - waiting} groups unhealthy`) ||
    (healthy < total - waiting && t`${healthy} of ${total - waiting} groups healthy`) ||
    (total > waiting ? t`All groups healthy` : t`No agent has joined yet`);
  const problems = findProblems(overview);
  const hasMore = problems.length > MAX_PROBLEMS || unhealthy > groups.length;
  const allGroups = el('a', { href: href('groups') }, total > groups.length ? t`View all ${total}` : t`View all`);
  return [
    unreachableNote(overview.unreachable),
    el('dl', { class: 'stats', 'data-key': 'stats' },
      stat(t`Agents online`, `${online}/${agents}`, el('small', {}, health)),
      rateStats(overview.rates, overview.total)),
    problemsCard(problems.slice(0, MAX_PROBLEMS),
      hasMore && el('p', {}, el('a', { href: href('groups', { unhealthy: true }) }, t`View all unhealthy groups`))),
    el('div', { class: 'with-aside', 'data-key': 'groups' },
      card({ title: t`Groups`, actions: allGroups }, groupTable(groups)),
      eventsCard(overview.markers.slice(0, MAX_EVENTS), { showGroup: true })),
  ];
}

// Returns one problem for each group that is unhealthy, lacks an agent or has failures. The group's page has the rest.
/** @param {Api.Overview} overview */
function findProblems({ groups, failures }) {
  /** @type {Map<string, RankedProblem>} */
  const problems = new Map();
  /** @param {string} id @param {string} name @param {RankedProblem} problem */
  const add = (id, name, problem) =>
    problems.set(id, { ...problem, title: `${name}: ${problem.title}`, links: [[t`Diagnose`, href('groups', id)]] });
  for (const { group } of groups) {
    const offline = group.agents - group.online_agents;
    const { severity } = group;
    if (severity === 'info' && !offline) continue;
    const isOutage = severity === 'critical';
    const isDown = group.state === 'down';
    const kind = severityKind(severity);
    const agents = offline > 0 && group.agents > 1 && t`${offline} of ${group.agents} agents offline`;
    // An outage leads with its effect, and a risk with its cause.
    const message = group.message.split(': ');
    const [title, ...details] = (isOutage ? [...message, agents] : [agents, ...message]).filter(Boolean);
    const detail = details.join('; ');
    add(group.id, groupName(group), { kind, isDown, isOutage, title: title ?? t`agent offline`, detail });
  }
  for (const failure of failures) {
    const { kind, title, count, time, links } = failureProblem(failure);
    const known = problems.get(failure.group_id);
    // A failure adds detail to a group's state, but not to another failure.
    if (known) known.detail ||= !known.time && (failure.message || title);
    else if (failure.group_id) add(failure.group_id, failure.group, { kind, title, count, time });
    else problems.set(title, { kind, title, count, time, links });
  }
  /** @param {RankedProblem} problem */
  const rank = ({ isDown, isOutage, kind }) => (isOutage ? 2 + Number(isDown) : Number(kind === 'warn'));
  return [...problems.values()].sort((a, b) => rank(b) - rank(a) || a.title.localeCompare(b.title));
}
