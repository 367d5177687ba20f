// One group: its members, resources and sessions as they are now.

import { path, post, put, remove } from './api.js';
import { action, ago, make, milliseconds, setTitle, stateBadge, table } from './dom.js';
import { ask, close, lines, open } from './dialog.js';
import { outcomeBadge, reach } from './tables.js';
import { sessionTable } from './sessions.js';
import { live } from './live.js';
import { t } from './words.js';

export function show(id) {
  const own = path('groups', id);
  const title = make('h1', {}, t`Group`);
  const load = async (read) => Object.assign({}, ...await Promise.all([read(`${own}/status`), read(own)]));
  const state = live(load, (status) => {
    title.textContent = status.customer ? `${status.customer}/${status.name}` : status.name;
    setTitle(title.textContent);
    return [head(status), members(status, () => state.refresh()), resources(own, status, () => state.refresh()), ...reach(status, judge)];
  });
  state.className = 'parts';
  const sessions = live((read) => read('sessions', { group: id, include_closed: true, page_size: 10, omit_attempts: true }), ({ sessions: latest }) => sessionTable(latest));
  return [
    make('div', { class: 'row' }, title,
      action(t`Add agent`, () => addAgent(id), { kind: '' }),
      action(t`Add resource`, async () => addResource(own, () => state.refresh()), { kind: '' }),
      action(t`Configuration`, async () => (await import('./config.js')).editor(own)),
      action(t`Secrets`, async () => (await import('./secrets.js')).secrets(id))),
    state,
    make('section', {}, make('h2', {}, t`Recent sessions`), sessions),
  ];
}

function head(status) {
  return make('section', {}, make('div', { class: 'row' }, stateBadge(status.state), make('span', {}, status.message), ago(status.since_time),
    make('span', { class: 'soft' }, t`Revision ${status.revision}`)));
}

function members(status, refresh) {
  const intend = (member, state) => async () => {
    await put(`${path('agents', member.id)}/admin-state`, { admin_state: state });
    await refresh();
  };
  const isOut = (member) => ['draining', 'disabled'].includes(member.status);
  return make('section', {}, make('h2', {}, t`Agents`), table(t`Agents`, [
    [t`Name`, (member) => member.name],
    [t`Status`, (member) => [stateBadge(member.status), make('div', { class: 'soft' }, member.message)]],
    [t`Raft role`, (member) => member.role],
    [t`Sessions`, (member) => member.sessions, 'number'],
    [t`Weight`, (member) => member.weight, 'number'],
    [t`RTT`, (member) => milliseconds(member.rtt), 'number'],
    [t`Version`, (member) => member.version],
    [t`Actions`, (member) => make('div', { class: 'row' },
      isOut(member)
        ? action(t`Enable`, intend(member, 'enabled'), { about: member.name })
        : action(t`Drain`, intend(member, 'draining'), { about: member.name }),
      action(t`Logs`, async () => (await import('./log.js')).log(member), { about: member.name }))],
  ], status.members, t`No agents yet. Select “Add agent” to get an install command.`));
}

function resources(own, status, refresh) {
  return make('section', {}, make('h2', {}, t`Resources`), table(t`Resources`, [
    [t`Name`, (resource) => [resource.name, make('div', { class: 'soft' }, resource.description)]],
    [t`Type`, (resource) => resource.type],
    [t`Target`, (resource) => make('code', {}, resource.target || (resource.folder ?? resource.commands)?.name || '')],
    [t`Authentication`, authOf],
    [t`Endpoint`, (resource) => make('code', {}, resource.host || resource.listen)],
    [t`Reachable from`, (resource) => [
      badgeOf(resource), ...resource.problems.map((problem) => make('div', { class: 'soft' }, problem)),
    ]],
    [t`Actions`, (resource) => make('div', { class: 'row' },
      action(t`Connect`, async () => (await import('./connect.js')).connect(status, resource), { about: resource.name }),
      action(t`Test`, async () => test(own, resource), { about: resource.name }),
      action(t`Delete`, async () => discard(own, resource, refresh), { about: resource.name }))],
  ], status.resources, t`No resources yet. A resource is a service on your private network, such as a database or web application.`));
}

// The group tells of troubles only. Their absence means nothing for a member that is away, or that may not have looked yet.
function judge(member, resource) {
  const health = member.problems.find((problem) => problem.resource === resource.name)?.health;
  const judged = health && { verdict: health.status, detail: health.message };
  const isKnown = member.tunnels > 0 && member.status !== 'no_response' && (judged || !resource.pending_agents);
  return isKnown ? judged ?? { verdict: 'up' } : { detail: judged?.detail };
}

function authOf({ auth, allowed_networks: networks }) {
  const label = auth === 'token' ? t`Token required` : make('span', { class: networks.length ? 'badge' : 'badge warn' }, t`None`);
  return [label, networks.length ? make('div', { class: 'soft' }, t`Only from ${networks.join(', ')}`) : ''];
}

function badgeOf({ healthy_agents: up, total_agents: all }) {
  const kind = up === 0 ? 'bad' : up < all ? 'warn' : 'good';
  return make('span', { class: `badge ${kind}` }, all === 1 ? t`${up} of 1 agent` : t`${up} of ${all} agents`);
}

async function addAgent(group) {
  const { token } = await post('tokens', { group, max_uses: 1 });
  open(t`Add agent`,
    make('p', {}, t`Copy the warren binary and the gateway’s CA certificate (ca.pem) to a host on your private network, then run this command as root:`),
    lines(`warren agent install --gateway ${location.origin} --ca ca.pem --token ${token}`),
    make('p', { class: 'soft' }, t`This token can enroll one agent and expires in one hour. It will not be shown again.`), close(t`Done`));
}

function addResource(own, refresh) {
  ask(t`Add resource`, [
    ['name', t`Name`, t`For example, orders`, { required: true }],
    ['target', t`Target`, t`The host and port that agents connect to. For example, db.corp:5432`, { required: true }],
    ['description', t`Description`, ''],
  ], t`Add`, async (fields) => {
    await post(`${own}/resources`, fields);
    await refresh();
  });
}

async function test(own, resource) {
  const { results } = await post(`${own}/${path('resources', resource.name)}/test`, {});
  open(t`Connection test for ${resource.name}`, table(t`Test results`, [
    [t`Agent`, (probe) => probe.agent_name],
    [t`Result`, (probe) => outcomeBadge(probe.result)],
    [t`Duration`, (probe) => milliseconds(probe.duration), 'number'],
    [t`Details`, (probe) => probe.message],
  ], results, t`This group has no agents.`), close(t`Done`));
}

function discard(own, resource, refresh) {
  ask(t`Delete resource ${resource.name}?`, [], t`Delete`, async () => {
    await remove(`${own}/${path('resources', resource.name)}`);
    await refresh();
  });
}
