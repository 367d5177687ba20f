// One group: its members, resources and sessions as they are now.

import { path, post, put, remove } from './api.js';
import { action, ago, badge, make, table } from './dom.js';
import { ask, close, lines, open } from './dialog.js';
import { reach } from './tables.js';
import { sessionTable } from './sessions.js';
import { live } from './live.js';
import { t } from './words.js';

export function show(id) {
  const own = path('groups', id);
  const title = make('h1', {}, id);
  const load = async (read) => Object.assign({}, ...await Promise.all([read(`${own}/status`), read(own)]));
  const state = live(load, (status) => {
    title.textContent = status.customer ? `${status.customer}/${status.name}` : status.name;
    return [head(status), members(status, () => state.refresh()), resources(own, status, () => state.refresh()), ...reach(status, judge)];
  });
  state.className = 'parts';
  const sessions = live((read) => read('sessions', { group: id, all: true, limit: 10, brief: true }), ({ sessions: latest }) => sessionTable(latest));
  return [
    make('div', { class: 'row' }, title,
      action(t`Add an agent`, () => addAgent(id), { kind: '' }),
      action(t`Add a resource`, async () => addResource(own, () => state.refresh()), { kind: '' }),
      action(t`Config`, async () => (await import('./config.js')).editor(own)),
      action(t`Secrets`, async () => (await import('./secrets.js')).secrets(id))),
    state,
    make('section', {}, make('h2', {}, t`Latest sessions`), sessions),
  ];
}

function head(status) {
  return make('section', {}, make('div', { class: 'row' }, badge(status.state), make('span', {}, status.reason), ago(status.since_ms),
    make('span', { class: 'soft' }, t`revision ${status.revision}`)));
}

function members(status, refresh) {
  const intend = (member, intent) => async () => {
    await put(`${path('agents', member.id)}/intent`, { intent });
    await refresh();
  };
  const isOut = (member) => ['Draining', 'Disabled'].includes(member.status);
  return make('section', {}, make('h2', {}, t`Members`), table(t`Members`, [
    [t`Name`, (member) => member.name],
    [t`Status`, (member) => [badge(member.status), make('div', { class: 'soft' }, member.reason)]],
    [t`Role`, (member) => member.role],
    [t`Sessions`, (member) => member.sessions, 'number'],
    [t`Weight`, (member) => member.weight, 'number'],
    [t`Round trip`, (member) => (member.rtt_us ? `${(member.rtt_us / 1000).toFixed(1)} ms` : ''), 'number'],
    [t`Version`, (member) => member.version],
    [t`Actions`, (member) => make('div', { class: 'row' },
      isOut(member)
        ? action(t`Enable`, intend(member, 'enabled'), { about: member.name })
        : action(t`Drain`, intend(member, 'draining'), { about: member.name }),
      action(t`Log`, async () => (await import('./log.js')).log(member), { about: member.name }))],
  ], status.members, t`No agent has joined yet. Add one: it takes one command.`));
}

function resources(own, status, refresh) {
  return make('section', {}, make('h2', {}, t`Resources`), table(t`Resources`, [
    [t`Name`, (resource) => [resource.name, make('div', { class: 'soft' }, resource.description)]],
    [t`Target`, (resource) => make('code', {}, resource.target)],
    [t`Reached at`, (resource) => make('code', {}, resource.host || resource.listen)],
    [t`Members that reach it`, (resource) => [
      badgeOf(resource), ...resource.troubles.map((trouble) => make('div', { class: 'soft' }, trouble)),
    ]],
    [t`Actions`, (resource) => make('div', { class: 'row' },
      action(t`Connect`, async () => (await import('./connect.js')).connect(status, resource), { about: resource.name }),
      action(t`Test`, async () => test(own, resource), { about: resource.name }),
      action(t`Delete`, async () => discard(own, resource, refresh), { about: resource.name }))],
  ], status.resources, t`No resources yet. A resource is one address behind the firewall.`));
}

// The group tells of troubles only. Their absence means nothing for a member that is away, or that may not have looked yet.
function judge(member, resource) {
  const judged = member.troubles.find((trouble) => trouble.resource === resource.name)?.judged;
  const isKnown = member.tunnels > 0 && member.status !== 'No response' && (judged || !resource.members_looking);
  return isKnown ? judged ?? { verdict: 'up' } : { detail: judged?.detail };
}

function badgeOf({ members_up: up, members: all }) {
  const kind = up === 0 ? 'bad' : up < all ? 'warn' : 'good';
  return make('span', { class: `badge ${kind}` }, t`${up} of ${all}`);
}

async function addAgent(group) {
  const { token } = await post('tokens', { group, max_uses: 1 });
  open(t`Add an agent`,
    make('p', {}, t`Bring the warren program and the gateway’s ca.pem to a machine behind the firewall. Run this there as root, within an hour:`),
    lines(`warren agent install --gateway ${location.origin} --ca ca.pem --token ${token}`),
    make('p', { class: 'soft' }, t`The token is good for one agent. It is shown only here.`), close(t`Done`));
}

function addResource(own, refresh) {
  ask(t`Add a resource`, [
    ['name', t`Name`, t`Such as orders`, { required: true }],
    ['target', t`Target`, t`HOST:PORT as the agents reach it, such as db.corp:5432`, { required: true }],
    ['description', t`Description`, ''],
  ], t`Add`, async (fields) => {
    await post(`${own}/resources`, fields);
    await refresh();
  });
}

async function test(own, resource) {
  const { trials } = await post(`${own}/${path('resources', resource.name)}/test`, {});
  open(t`${resource.name} tried by each member`, table(t`Tries`, [
    [t`Member`, (trial) => trial.member_name],
    [t`Result`, (trial) => badge(trial.result)],
    [t`Took`, (trial) => (trial.took_us ? `${(trial.took_us / 1000).toFixed(1)} ms` : ''), 'number'],
    [t`Why`, (trial) => trial.detail],
  ], trials, t`The group has no members.`), close(t`Done`));
}

function discard(own, resource, refresh) {
  ask(t`Delete ${resource.name}?`, [], t`Delete`, async () => {
    await remove(`${own}/${path('resources', resource.name)}`);
    await refresh();
  });
}
