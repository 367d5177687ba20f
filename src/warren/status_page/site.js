// The agent's read-only status page: the group as seen from this agent.

import { ago, badge, make, polled, table } from './dom.js';
import { reach, sessionRows, verdict } from './tables.js';
import { t } from './words.js';

async function get(what) {
  const signal = AbortSignal.timeout(10_000);
  const answer = await fetch(what, { signal }).catch(() => {
    throw new Error(t`The agent is not responding.`);
  });
  if (!answer.ok) throw new Error(await answer.text());
  return answer.json();
}

const colored = (kind, text) => make('span', { class: `badge ${kind}` }, text);
const section = (title, ...content) => make('section', {}, make('h2', {}, title), ...content);
const title = make('h1', {}, t`Agent status`);

function cloud({ gateway_outage: outage, gateways }) {
  const names = make('p', { class: 'soft' }, gateways.join(', '));
  if (!outage) return section(t`Gateway`, make('p', {}, colored('good', t`Connected`)), names);
  const start = Date.parse(outage.start_time);
  return section(t`Gateway`,
    make('p', {}, colored('bad', t`Disconnected`), ' ', t`since`, ' ', make('strong', {}, new Date(start).toLocaleString()), ' (', ago(start), '). ', t`This agent cannot serve traffic until it reconnects.`),
    outage.error && make('p', {}, outage.error), names);
}

function group({ quorum, leader, revision, raft_error: error }) {
  return section(t`Group`,
    make('p', {}, ...(quorum ? [colored('good', t`Has quorum`)] : [colored('warn', t`No quorum`), ' ', t`The configuration cannot be changed until quorum is restored.`])),
    error && make('p', { class: 'problem' }, error),
    make('p', { class: 'soft' }, leader ? t`Revision ${revision}, leader: ${leader}` : t`Revision ${revision}, no leader`));
}

const agents = (seen) => section(t`Agents`, table(t`Agents`, [
  [t`Name`, (agent) => (agent.id === seen.agent_id ? make('strong', {}, agent.name) : agent.name)],
  [t`Status`, (agent) => [badge(agent.status), make('div', { class: 'soft' }, agent.message)]],
  [t`Raft role`, (agent) => agent.role],
  [t`Weight`, (agent) => agent.weight, 'number'],
  [t`Version`, (agent) => agent.version],
], seen.agents, t`This agent has not joined its group yet.`));

// A resource's health as one agent reports it, in the form that the shared tables expect.
function healthAt(resource, agentId) {
  const found = resource.agent_health[agentId];
  return found && { verdict: found.health, detail: found.message };
}

// The last report of an unresponsive agent may be stale, so it is not shown.
function healthByAgent(seen) {
  const isUnhealthy = ({ health }) => health !== 'up';
  const all = seen.resources.map((resource) => ({ ...resource, problems: Object.values(resource.agent_health).filter(isUnhealthy) }));
  return reach({ members: seen.agents, resources: all }, (agent, resource) => (agent.status === 'No response' ? undefined : healthAt(resource, agent.id)));
}

const resources = (seen) => section(t`Resources`, table(t`Resources`, [
  [t`Name`, (resource) => [resource.name, make('div', { class: 'soft' }, resource.description)]],
  [t`Target`, (resource) => make('code', {}, resource.target)],
  [t`Health from this agent`, (resource) => verdict(healthAt(resource, seen.agent_id))],
], seen.resources, t`This group has no resources yet.`), more(seen.resources, seen.total_resources));

const failed = make('input', { type: 'checkbox', onchange: () => state.refresh() });

function sessions(seen, self) {
  const shown = failed.checked ? seen.failed_sessions : [...seen.active_sessions, ...seen.recent_sessions];
  // Retries share a trace ID, so it cannot be the key of a row.
  const rows = shown.map(({ trace_id: name, ...session }) => ({ ...session, name, agent_name: self?.name }));
  return section(t`Sessions on this agent`, make('p', { class: 'soft' }, t`${seen.total_active_sessions} active`),
    sessionRows(rows, ({ name }) => make('code', { title: name }, name.slice(0, 8))));
}

const secrets = ({ secrets: names }) => section(t`Group secrets`, make('p', {}, names.join(', ') || t`This group has no secrets.`));

function more(shown, total) {
  return total > shown.length ? make('p', { class: 'soft' }, t`Showing ${shown.length} of ${total} resources`) : '';
}

function config({ revision, document: text, history }) {
  return [
    make('pre', { tabindex: 0, 'aria-label': t`Configuration, revision ${revision}` }, text),
    ...history.map((change) => make('details', { 'data-key': change.revision },
      make('summary', {}, t`Revision ${change.revision} by ${change.author}`, ', ', ago(change.create_time)),
      make('pre', {}, change.diff.join('\n')))),
  ];
}

const state = polled(() => get('group'), (seen) => {
  seen.agents.sort((one, other) => one.name.localeCompare(other.name));
  const self = seen.agents.find((agent) => agent.id === seen.agent_id);
  title.textContent = self ? t`${self.name} in group ${seen.group}` : seen.group;
  document.title = `${seen.group} · Warren`;
  return [cloud(seen), group(seen), agents(seen), resources(seen), ...healthByAgent(seen), sessions(seen, self), secrets(seen)];
});
state.className = 'parts';

// The configuration can be large, so it is loaded on demand.
const settings = make('section', {}, make('h2', {}, t`Configuration`));
const show = make('button', { type: 'button', class: 'quiet', onclick: () => show.replaceWith(polled(() => get('config'), config, 10_000)) }, t`Show configuration and history`);
settings.append(show);

document.getElementById('page').append(make('div', { class: 'row' }, title, make('label', { class: 'row' }, failed, t`Failed sessions only`)), state, settings);
