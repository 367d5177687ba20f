// The dialog that takes an agent out of service for a short time, and reports how the group's traffic fared.

import { encodePath, get, post } from '../api.js';
import { formDialog } from '../ui/dialog.js';
import { actionButton, el, polledView, stateBadge } from '../dom.js';
import { conditional, followConditions, radioGroup } from '../ui/form-parts.js';
import { callout, facts, toast } from '../ui/layout.js';
import { href } from '../router.js';
import { t } from '../i18n.js';

const MAX_SESSIONS = 1000;
const POLL_MS = 1000;

const requestDrill = (agent, settings) => post(encodePath('agents', agent.id, 'drill'), settings);

// Asks for the settings of a drill, and then follows it.
export function startDrill(agent, refresh) {
  const dialog = formDialog(t`Drill on ${agent.name}`, [
    el('p', {}, t`Test failover with the group’s real traffic. The agent returns to service automatically.`),
    radioGroup('mode', t`Failure to simulate`, [
      ['drain', t`Drain`, t`The agent receives no new sessions. Open sessions continue.`],
      ['disconnect', t`Disconnect`, t`The gateway closes the agent’s tunnels, as in a network outage.`],
    ], 'drain'),
    conditional((values) => values.mode === 'disconnect',
      callout('warn', t`All open sessions on this agent pause. Their data is delivered when the agent reconnects.`)),
    ['duration', t`Duration in seconds`, '', { type: 'number', min: 1, max: 300, value: 10, required: true }],
  ], t`Start drill`, async ({ mode, duration }) => {
    // For a connected agent, this is the gateway's current time. The browser's clock may differ.
    const { last_seen_time: startTime } = await get(encodePath('agents', agent.id));
    const { unreachable } = await requestDrill(agent, { duration: `${duration}s`, disconnect: mode === 'disconnect' });
    refresh();
    return [
      unreachable.map(({ gateway, message }) => callout('warn', t`Gateway ${gateway} is not taking part: ${message}`)),
      progressView(agent, startTime, performance.now() + duration * 1000),
    ];
  });
  followConditions(dialog.querySelector('form'));
}

// Returns the agent to service before its drill is over.
export async function stopDrill(agent, refresh) {
  await requestDrill(agent, {});
  toast(t`Stopped the drill on ${agent.name}.`);
  await refresh();
}

function progressView(agent, startTime, plannedEnd) {
  let end = plannedEnd;
  let progress;
  const load = async () => {
    if (progress?.isOver) return progress;
    const seconds = Math.ceil((end - performance.now()) / 1000);
    const filter = { group: agent.group_id, since_time: startTime, page_size: MAX_SESSIONS, omit_attempts: true };
    const [{ status }, opened, failed] = await Promise.all([
      get(encodePath('agents', agent.id)),
      get('sessions', { ...filter, include_closed: true }),
      get('sessions', { ...filter, failed: true }),
    ]);
    progress = { seconds, status, opened, failed, isOver: seconds <= 0 && ['active', 'degraded'].includes(status) };
    return progress;
  };
  const stop = () => stopDrill(agent, () => {
    end = performance.now();
  });
  const count = ({ sessions, next_page_token: more }) => `${sessions.length}${more ? '+' : ''}`;
  const view = polledView(load, ({ seconds, status, opened, failed }) => [
    el('div', { role: 'status' }, summary(agent, progress)),
    facts([
      [t`Agent`, stateBadge(status)],
      [t`Time left`, t`${Math.max(0, seconds)} s`],
      [t`New sessions`, count(opened)],
      [t`Failed sessions`, failed.sessions.length ? el('a', {
        href: href('sessions', { group: agent.group_id, failed: true }), onclick: () => view.closest('dialog').close(),
      }, count(failed)) : '0'],
    ]),
    el('div', {}, seconds > 0 && actionButton(t`Stop the drill`, stop)),
  ], POLL_MS);
  view.className = 'parts';
  return view;
}

function summary({ name }, { seconds, isOver, opened, failed }) {
  if (seconds > 0) return callout('info', t`${name} is out of service.`);
  if (!isOver) return callout('info', t`Waiting for ${name} to return to service.`);
  const returned = t`${name} is back in service.`;
  if (failed.sessions.length) return callout('bad', returned, ' ', t`Sessions failed during the drill.`);
  if (!opened.sessions.length) return callout('warn', returned, ' ', t`Without traffic, failover was not tested.`);
  return callout('good', returned, ' ', t`No new session failed.`);
}
