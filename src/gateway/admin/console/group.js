// The page for one group, with its agents, resources and recent sessions.

import { encodePath, get, patch, post, put, remove } from './api.js';
import { actionButton, relativeTime, el, formatMillis, setTitle, stateBadge, table } from './dom.js';
import { formDialog, closeButton, copyableText, openDialog } from './dialog.js';
import { outcomeBadge, healthMatrix } from './tables.js';
import { sessionTable } from './sessions.js';
import { groupFields, metadataNote } from './metadata.js';
import { liveView } from './live.js';
import { t } from './i18n.js';

export function show(id) {
  const groupPath = encodePath('groups', id);
  const title = el('h1', {}, t`Group`);
  const load = async (read) => Object.assign({}, ...await Promise.all([read(`${groupPath}/status`), read(groupPath)]));
  const state = liveView(load, (status) => {
    title.textContent = status.customer ? `${status.customer}/${status.name}` : status.name;
    setTitle(title.textContent);
    return [statusSection(status), agentsSection(status, () => state.refresh()), resourcesSection(groupPath, status, () => state.refresh()), ...healthMatrix(status, resourceHealth)];
  });
  state.className = 'parts';
  const sessions = liveView((read) => read('sessions', { group: id, include_closed: true, page_size: 10, omit_attempts: true }), ({ sessions: latest }) => sessionTable(latest));
  return [
    el('div', { class: 'row' }, title,
      actionButton(t`Add agent`, async () => addAgent(await get(groupPath)), { kind: '' }),
      actionButton(t`Add resource`, async () => addResource(groupPath, () => state.refresh()), { kind: '' }),
      actionButton(t`Edit group`, async () => editGroup(groupPath, await get(groupPath), () => state.refresh())),
      actionButton(t`Configuration`, async () => (await import('./config.js')).editor(groupPath)),
      actionButton(t`Secrets`, async () => (await import('./secrets.js')).secrets(id))),
    state,
    el('section', {}, el('h2', {}, t`Recent sessions`), sessions),
  ];
}

// Each condition, with how to fix it.
function conditionNotes(conditions) {
  return conditions.map(({ message, advice }) => el('div', { class: 'soft' }, `${message}; ${advice}`));
}

function statusSection(status) {
  return el('section', {}, el('div', { class: 'row' }, stateBadge(status.state), el('span', {}, status.message), relativeTime(status.since_time),
    el('span', { class: 'soft' }, t`Revision ${status.revision}`),
    status.expected_agents ? el('span', { class: 'soft' }, t`Expected agents: ${status.expected_agents}`) : ''),
    metadataNote(status),
    ...conditionNotes([...status.gateway_conditions, ...status.conditions]));
}

function agentsSection(status, refresh) {
  const setAdminState = (member, state) => async () => {
    await put(`${encodePath('agents', member.id)}/admin-state`, { admin_state: state });
    await refresh();
  };
  const isOutOfService = (member) => ['draining', 'disabled'].includes(member.status);
  return el('section', {}, el('h2', {}, t`Agents`), table(t`Agents`, [
    [t`Name`, (member) => [member.name, metadataNote(member)]],
    [t`Status`, (member) => [stateBadge(member.status), ...conditionNotes(member.conditions)]],
    [t`Raft role`, (member) => member.role],
    [t`Sessions`, (member) => member.sessions, 'number'],
    [t`Weight`, (member) => member.weight, 'number'],
    [t`RTT`, (member) => formatMillis(member.rtt), 'number'],
    [t`Version`, (member) => member.version],
    [t`Actions`, (member) => el('div', { class: 'row' },
      isOutOfService(member)
        ? actionButton(t`Enable`, setAdminState(member, 'enabled'), { subject: member.name })
        : actionButton(t`Drain`, setAdminState(member, 'draining'), { subject: member.name }),
      actionButton(t`Logs`, async () => (await import('./log.js')).log(member), { subject: member.name }))],
  ], status.members, t`No agents yet. Select “Add agent” to get an install command.`));
}

function resourcesSection(groupPath, status, refresh) {
  return el('section', {}, el('h2', {}, t`Resources`), table(t`Resources`, [
    [t`Name`, (resource) => [resource.name, metadataNote(resource), el('div', { class: 'soft' }, resource.description)]],
    [t`Type`, (resource) => resource.type],
    [t`Target`, (resource) => el('code', {}, resource.target || (resource.folder ?? resource.commands)?.name || '')],
    [t`Authentication`, authCell],
    [t`Endpoint`, (resource) => el('code', {}, resource.host || resource.listen)],
    [t`Reachable from`, (resource) => [
      reachabilityBadge(resource), ...conditionNotes(resource.conditions), ...resource.problems.map((problem) => el('div', { class: 'soft' }, problem)),
    ]],
    [t`Actions`, (resource) => el('div', { class: 'row' },
      actionButton(t`Connect`, async () => (await import('./connect.js')).connect(status, resource), { subject: resource.name }),
      actionButton(t`Test`, async () => testResource(groupPath, resource), { subject: resource.name }),
      actionButton(t`Delete`, async () => deleteResource(groupPath, resource, refresh), { subject: resource.name }))],
  ], status.resources, t`No resources yet. A resource is a service on your private network, such as a database or web application.`));
}

// The API lists only problems. Their absence means "healthy" only if the agent is online and has run its health checks.
function resourceHealth(member, resource) {
  if (!resource.selected_agent_ids.includes(member.id)) return { label: t`Not selected` };
  const health = member.problems.find((problem) => problem.resource === resource.name)?.health;
  const reported = health && { status: health.status, detail: health.message };
  const isKnown = member.tunnels > 0 && member.status !== 'no_response' && (reported || !resource.pending_agents);
  return isKnown ? reported ?? { status: 'up' } : { detail: reported?.detail };
}

function authCell({ auth, allowed_networks: networks }) {
  const label = auth === 'token' ? t`Token required` : el('span', { class: networks.length ? 'badge' : 'badge warn' }, t`None`);
  return [label, networks.length ? el('div', { class: 'soft' }, t`Only from ${networks.join(', ')}`) : ''];
}

function reachabilityBadge({ healthy_agents: up, total_agents: total }) {
  const kind = up === 0 ? 'bad' : up < total ? 'warn' : 'good';
  return el('span', { class: `badge ${kind}` }, total === 1 ? t`${up} of 1 agent` : t`${up} of ${total} agents`);
}

async function addAgent({ id, expected_agents: expected, agents }) {
  const { info, install } = await post('tokens', { group: id, max_uses: Math.max(1, expected - agents) });
  const details = el('div', { class: 'parts' });
  const showCommand = (platform) => details.replaceChildren(el('p', {}, install[platform].instructions), copyableText(install[platform].command));
  const platforms = [['linux', 'Linux'], ['docker', 'Docker'], ['helm', 'Helm'], ['windows', 'Windows']];
  const select = el('select', { onchange: () => showCommand(select.value) }, platforms.map(([value, name]) => el('option', { value }, name)));
  showCommand('linux');
  const expires = new Date(info.expire_time).toLocaleString();
  openDialog(t`Add agent`, el('label', {}, t`Platform`, select), details,
    el('p', { class: 'soft' }, info.max_uses === 1
      ? t`This token can enroll one agent until ${expires}. It will not be shown again.`
      : t`This token can enroll ${info.max_uses} agents until ${expires}. It will not be shown again.`),
    closeButton(t`Done`));
}

function editGroup(groupPath, group, refresh) {
  formDialog(t`Edit group`, groupFields(group), t`Save`, async (fields) => {
    await patch(groupPath, { ...fields, expected_agents: Number(fields.expected_agents) });
    await refresh();
  });
}

function addResource(groupPath, refresh) {
  formDialog(t`Add resource`, [
    ['name', t`Name`, t`For example, orders`, { required: true }],
    ['target', t`Target`, t`The host and port that agents connect to. For example, db.corp:5432`, { required: true }],
    ['description', t`Description`, ''],
    ['access', t`Who can connect`, t`Enter token, open (no authentication), or comma-separated CIDR ranges. Required unless the gateway's ports are on a loopback address.`],
  ], t`Add`, async ({ access, ...fields }) => {
    const words = access.split(',').map((word) => word.trim()).filter(Boolean);
    if (words.length === 1 && /^[a-z]+$/.test(words[0])) fields.callers = words[0];
    else if (words.length) fields.allowed_networks = words;
    await post(`${groupPath}/resources`, fields);
    await refresh();
  });
}

async function testResource(groupPath, resource) {
  const { results } = await post(`${groupPath}/${encodePath('resources', resource.name)}/test`, {});
  openDialog(t`Connection test for ${resource.name}`, table(t`Test results`, [
    [t`Agent`, (probe) => probe.agent_name],
    [t`Result`, (probe) => outcomeBadge(probe.result)],
    [t`Duration`, (probe) => formatMillis(probe.duration), 'number'],
    [t`Details`, (probe) => probe.message],
  ], results, t`This group has no agents.`), closeButton(t`Done`));
}

function deleteResource(groupPath, resource, refresh) {
  formDialog(t`Delete resource ${resource.name}?`, [], t`Delete`, async () => {
    await remove(`${groupPath}/${encodePath('resources', resource.name)}`);
    await refresh();
  });
}
