// The agent's read-only status page: the group as seen from this agent.

import { relativeTime, badge, el, polledView, table } from './dom.js';
import { healthMatrix, sessionRows, healthCell } from './tables.js';
import { t } from './i18n.js';

/**
 * @template {'status' | 'group' | 'config'} Url
 * @param {Url} url
 * @returns {Promise<{status: StatusPage.Summary, group: StatusPage.Group, config: StatusPage.Config}[Url]>}
 */
async function get(url) {
  const signal = AbortSignal.timeout(10_000);
  const response = await fetch(url, { signal }).catch(() => {
    throw new Error(t`The agent is not responding.`);
  });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** @param {string} kind @param {string} text */
const colored = (kind, text) => el('span', { class: `badge ${kind}` }, text);
/** @param {string} title @param {...Child} content */
const section = (title, ...content) => el('section', {}, el('h2', {}, title), ...content);
const title = el('h1', {}, t`Agent status`);

// The same facts as at the top of `warren agent status`.
/** @param {StatusPage.Summary} status */
function summarySection({ summary, problems, proxy, egress }) {
  const describe = (/** @type {StatusPage.Problem} */ { severity, resource, message, fix }) => el('li', {},
    el('div', { class: severity === 'info' ? '' : 'problem' }, resource && el('strong', {}, `${resource}: `), message),
    el('div', {}, t`Fix: ${fix}`));
  return section(t`Summary`,
    el('p', {}, summary),
    problems.length > 0 && el('ul', {}, ...problems.map(describe)),
    el('p', { class: 'soft' }, proxy ? t`Proxy: ${proxy}` : t`No proxy`),
    el('p', { class: 'soft' }, t`Allowed targets: ${egress.allow.join(', ')}`),
    egress.deny.length > 0 && el('p', { class: 'soft' }, t`Denied targets: ${egress.deny.join(', ')}`));
}

/** @param {StatusPage.Group} status */
function gatewaySection({ gateway_outage: outage, gateways, gateway_urls: inUse }) {
  const names = el('p', { class: 'soft' }, (outage ? gateways : inUse).join(', '));
  if (!outage) return section(t`Gateway`, el('p', {}, colored('good', t`Connected`)), names);
  const start = Date.parse(outage.start_time);
  return section(t`Gateway`,
    el('p', {}, colored('bad', t`Disconnected`), ' ', t`since`, ' ', el('strong', {}, new Date(start).toLocaleString()), ' (', relativeTime(start), '). ', t`This agent cannot serve traffic until it reconnects.`),
    outage.error && el('p', {}, outage.error), names);
}

/** @param {StatusPage.Group} status */
function groupSection({ quorum, leader, revision }) {
  return section(t`Group`,
    el('p', {}, ...(quorum ? [colored('good', t`Has quorum`)] : [colored('warn', t`No quorum`), ' ', t`The configuration cannot be changed until quorum is restored.`])),
    el('p', { class: 'soft' }, leader ? t`Revision ${revision}, leader: ${leader}` : t`Revision ${revision}, no leader`));
}

/** @param {StatusPage.Group} status */
const agentsSection = (status) => section(t`Agents`, table(t`Agents`, [
  [t`Name`, (agent) => (agent.id === status.agent_id ? el('strong', {}, agent.name) : agent.name)],
  [t`Status`, (agent) => [badge(agent.status), el('div', { class: 'soft' }, agent.message)]],
  [t`Peer address`, (agent) => el('code', {}, agent.peer_address)],
  [t`Raft role`, (agent) => agent.role],
  [t`Weight`, (agent) => agent.weight, 'number'],
  [t`Version`, (agent) => agent.version],
], status.agents, t`This agent has not joined its group yet.`));

// A resource's health as one agent reports it, in the form that the shared tables expect.
/** @param {StatusPage.Resource} resource @param {string} agentId */
function healthAt(resource, agentId) {
  const found = resource.agent_health[agentId];
  return found && { status: found.health, detail: found.message };
}

// The last report of an unresponsive agent may be stale, so it is not shown.
/** @param {StatusPage.Group} status */
function healthByAgent(status) {
  /** @param {StatusPage.Health} report */
  const isUnhealthy = ({ health }) => health !== 'up';
  const all = status.resources.map((resource) => ({ ...resource, problems: Object.values(resource.agent_health).filter(isUnhealthy) }));
  return healthMatrix({ members: status.agents, resources: all }, (agent, resource) => (agent.status === 'No response' ? undefined : healthAt(resource, agent.id)));
}

/** @param {StatusPage.Group} status */
const resourcesSection = (status) => section(t`Resources`, table(t`Resources`, [
  [t`Name`, (resource) => [resource.name, el('div', { class: 'soft' }, resource.description)]],
  [t`Target`, (resource) => el('code', {}, resource.target)],
  [t`Health from this agent`, (resource) => healthCell(healthAt(resource, status.agent_id))],
], status.resources, t`This group has no resources yet.`), truncationNote(status.resources, status.total_resources));

/** @type {HTMLInputElement} */
const failedOnly = el('input', { type: 'checkbox', onchange: () => state.refresh() });

/** @param {StatusPage.Group} status @param {StatusPage.Agent | undefined} self */
function sessionsSection(status, self) {
  const shown = failedOnly.checked ? status.failed_sessions : [...status.active_sessions, ...status.recent_sessions];
  // Retries share a trace ID, so it cannot be the key of a row.
  const rows = shown.map(({ trace_id: name, ...session }) => ({ ...session, name, agent_name: self?.name }));
  return section(t`Sessions on this agent`, el('p', { class: 'soft' }, t`${status.total_active_sessions} active`),
    sessionRows(rows, ({ name }) => el('code', { title: name }, name.slice(0, 8))));
}

/** @param {StatusPage.Group} status */
const secretsSection = ({ secrets: names }) => section(t`Group secrets`, el('p', {}, names.join(', ') || t`This group has no secrets.`));

/** @param {unknown[]} shown @param {number} total */
function truncationNote(shown, total) {
  return total > shown.length ? el('p', { class: 'soft' }, t`Showing ${shown.length} of ${total} resources`) : '';
}

/** @param {StatusPage.Config} config */
function configContent({ revision, document: text, history }) {
  return [
    el('pre', { tabindex: 0, 'aria-label': t`Configuration, revision ${revision}` }, text),
    ...history.map((change) => el('details', { 'data-key': change.revision },
      el('summary', {}, t`Revision ${change.revision} by ${change.author}`, ', ', relativeTime(change.create_time)),
      el('pre', {}, change.diff.join('\n')))),
  ];
}

// An agent has no group until it has enrolled.
async function load() {
  const summary = await get('status');
  return { summary, status: summary.group && await get('group') };
}

/** @type {View} */
const state = polledView(load, ({ summary, status }) => {
  if (!status) return [summarySection(summary)];

  status.agents.sort((a, b) => a.name.localeCompare(b.name));
  const self = status.agents.find((agent) => agent.id === status.agent_id);
  title.textContent = self ? t`${self.name} in group ${status.group}` : status.group;
  document.title = `${status.group} · Warren`;
  return [summarySection(summary), gatewaySection(status), groupSection(status), agentsSection(status), resourcesSection(status), ...healthByAgent(status), sessionsSection(status, self), secretsSection(status)];
});
state.className = 'parts';

// The configuration can be large, so it is loaded on demand.
const configSection = el('section', {}, el('h2', {}, t`Configuration`));
/** @type {HTMLButtonElement} */
const showConfigButton = el('button', { type: 'button', class: 'quiet', onclick: () => showConfigButton.replaceWith(polledView(() => get('config'), configContent, 10_000)) }, t`Show configuration and history`);
configSection.append(showConfigButton);

document.getElementById('page').append(el('div', { class: 'row' }, title, el('label', { class: 'row' }, failedOnly, t`Failed sessions only`)), state, configSection);
