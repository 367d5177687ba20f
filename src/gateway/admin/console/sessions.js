// Who is connected to what, and how the member was chosen.

import { path, remove } from './api.js';
import { action, ago, bytes, make, milliseconds, pager, setTitle, table } from './dom.js';
import { live } from './live.js';
import { codeLabel, outcomeBadge, outcomeLabel, sessionRows } from './tables.js';
import { t, translated } from './words.js';

const PAGE = 50;

// Why an agent was selected, by routing rule.
const RULES = {
  p2c: 'better of two random agents',
  round_robin: 'round robin',
  least_sessions: 'fewest sessions',
  sticky: 'session affinity',
  only_candidate: 'only eligible agent',
  panic: 'last resort because no agent was healthy',
};

// Why an agent was skipped, by reason code.
const EXCLUSIONS = {
  no_tunnel: 'not connected',
  suspect: 'not responding',
  stale_config: 'configuration out of date',
  down: 'health check failing',
  ejected: 'ejected after repeated failures',
  unreachable: 'cannot reach the target',
  flapping: 'unstable connection',
  overloaded: 'low on memory or file descriptors',
  standby: 'standby tier',
  not_joined: 'has not joined the group',
  already_tried: 'already tried',
};

export function show(id) {
  return id ? one(id) : list();
}

function list() {
  const failed = make('input', { type: 'checkbox', id: 'failed' });
  const pages = pager(() => sessions.refresh());
  const load = (read) => read('sessions', { include_closed: true, page_size: PAGE, failed: failed.checked, omit_attempts: true, page_token: pages.after() });
  const sessions = live(load, (page) => [...all(page), pages.buttons(page.next_page_token)].filter(Boolean));
  sessions.className = 'parts';
  failed.addEventListener('change', pages.first);
  return [
    make('div', { class: 'row' }, make('h1', {}, t`Sessions`), make('label', { class: 'row' }, failed, t`Failed only`)),
    make('section', {}, sessions),
  ];
}

function all({ sessions, total_open: open, unreachable }) {
  const unheard = unreachable.map(({ gateway, message: why }) => make('p', { class: 'badge warn' }, t`Sessions from gateway ${gateway} are unavailable: ${why}`));
  return [make('p', { class: 'soft' }, open === 1 ? t`1 open session` : t`${open} open sessions`), ...unheard, sessionTable(sessions)];
}

// Numbers begin anew with the gateway. Traces do not.
export const sessionTable = (sessions) => sessionRows(sessions, (session) => make('a', { href: `#/sessions/${path(session.trace_id)}` }, session.id));

function one(id) {
  const load = (read) => read(path('sessions', id));
  const title = make('h1', {}, t`Session`);
  const record = live(load, (session) => {
    title.textContent = t`Session ${session.id}`;
    setTitle(title.textContent);
    return parts(id, session);
  });
  record.className = 'parts';
  return [title, record];
}

function parts(id, session) {
  const [caller, resource] = [session.caller_name || session.caller_address, `${session.group}/${session.resource}`];
  return [
    make('section', {}, make('div', { class: 'row' }, outcomeBadge(session.outcome), make('span', {}, session.message), ago(session.start_time),
      session.end_time ? '' : action(t`Terminate session`, () => remove(path('sessions', id)))),
    make('p', {}, session.agent_name ? t`From ${caller} to ${resource} via ${session.agent_name}.` : t`From ${caller} to ${resource}.`,
      ' ', t`${bytes(session.bytes_to_target)} sent, ${bytes(session.bytes_to_caller)} received.`)),
    ...session.attempts.map((tried, number) => attempt(tried, number)),
  ];
}

function decision({ agent_id: chosen, rule }, candidate) {
  if (candidate.agent_id === chosen) return t`Selected: ${translated(codeLabel(RULES, rule))}`;
  return candidate.exclusion_reason ? t`Skipped: ${translated(codeLabel(EXCLUSIONS, candidate.exclusion_reason))}` : t`Eligible`;
}

function attempt(tried, number) {
  const name = (candidate) => make(candidate.agent_id === tried.agent_id ? 'strong' : 'span', {}, candidate.agent_name || candidate.agent_id);
  return make('section', {},
    make('h2', {}, t`Attempt ${number + 1}: ${translated(outcomeLabel(tried.result))} (${milliseconds(tried.duration)})`),
    table(t`Attempt ${number + 1}`, [
      [t`Agent`, (candidate) => name(candidate)],
      [t`Score (lower is better)`, (candidate) => candidate.score.toFixed(3), 'number'],
      [t`Sessions`, (candidate) => candidate.sessions, 'number'],
      [t`Routing decision`, (candidate) => decision(tried, candidate)],
    ], tried.candidates, t`No agents were available.`));
}
