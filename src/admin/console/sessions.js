// Who is connected to what, and how the member was chosen.

import { path, remove } from './api.js';
import { action, ago, bytes, make, pager, setTitle, table } from './dom.js';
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
  only: 'only eligible agent',
  panic: 'last resort, no healthy agents',
};

// Why an agent was skipped, by reason code.
const EXCLUSIONS = {
  no_tunnel: 'not connected',
  suspect: 'not responding',
  behind: 'configuration out of date',
  down: 'health check failing',
  ejected: 'ejected after repeated failures',
  unreachable: 'cannot reach the target',
  flapping: 'unstable connection',
  exhausted: 'low on memory or file descriptors',
  standby: 'standby tier',
  not_member: 'has not joined the group',
  tried: 'already tried',
};

export function show(id) {
  return id ? one(id) : list();
}

function list() {
  const failed = make('input', { type: 'checkbox', id: 'failed' });
  const pages = pager(() => sessions.refresh());
  const load = (read) => read('sessions', { all: true, limit: PAGE, failed: failed.checked, brief: true, after: pages.after() });
  const sessions = live(load, (page) => [...all(page), pages.buttons(page.next)].filter(Boolean));
  sessions.className = 'parts';
  failed.addEventListener('change', pages.first);
  return [
    make('div', { class: 'row' }, make('h1', {}, t`Sessions`), make('label', { class: 'row' }, failed, t`Failed only`)),
    make('section', {}, sessions),
  ];
}

function all({ sessions, total_open: open, missing }) {
  const unheard = missing.map(({ gateway, why }) => make('p', { class: 'badge warn' }, t`Sessions from gateway ${gateway} are unavailable: ${why}`));
  return [make('p', { class: 'soft' }, open === 1 ? t`1 open session` : t`${open} open sessions`), ...unheard, sessionTable(sessions)];
}

// Numbers begin anew with the gateway. Traces do not.
export const sessionTable = (sessions) => sessionRows(sessions, (session) => make('a', { href: `#/sessions/${path(session.trace)}` }, session.id));

function one(id) {
  const load = async (read) => {
    const session = await read(path('sessions', id));
    const { agents } = await read('agents', { group: session.group }).catch(() => ({ agents: [] }));
    return { session, names: Object.fromEntries(agents.map((agent) => [agent.id, agent.name])) };
  };
  const title = make('h1', {}, t`Session`);
  const record = live(load, ({ session, names }) => {
    title.textContent = t`Session ${session.id}`;
    setTitle(title.textContent);
    return parts(id, session, names);
  });
  record.className = 'parts';
  return [title, record];
}

function parts(id, session, names) {
  const [caller, resource] = [session.caller_name || session.caller, `${session.group}/${session.resource}`];
  return [
    make('section', {}, make('div', { class: 'row' }, outcomeBadge(session.outcome), make('span', {}, session.detail), ago(session.opened_ms),
      session.closed_ms ? '' : action(t`Terminate session`, () => remove(path('sessions', id)))),
    make('p', {}, session.member_name ? t`From ${caller} to ${resource} via ${session.member_name}.` : t`From ${caller} to ${resource}.`,
      ' ', t`${bytes(session.bytes_up)} sent, ${bytes(session.bytes_down)} received.`)),
    ...session.attempts.map((tried, number) => attempt(tried, number, names)),
  ];
}

function decision({ chosen, rule }, candidate) {
  if (candidate.member === chosen) return t`Selected: ${translated(codeLabel(RULES, rule))}`;
  return candidate.excluded ? t`Skipped: ${translated(codeLabel(EXCLUSIONS, candidate.excluded))}` : t`Eligible`;
}

function attempt(tried, number, names) {
  const name = (member) => make(member === tried.chosen ? 'strong' : 'span', {}, names[member] ?? member);
  return make('section', {},
    make('h2', {}, t`Attempt ${number + 1}: ${translated(outcomeLabel(tried.result))} (${(tried.took_us / 1000).toFixed(1)} ms)`),
    table(t`Attempt ${number + 1}`, [
      [t`Agent`, (candidate) => name(candidate.member)],
      [t`Score (lower is better)`, (candidate) => candidate.score.toFixed(3), 'number'],
      [t`Sessions`, (candidate) => candidate.sessions, 'number'],
      [t`Routing decision`, (candidate) => decision(tried, candidate)],
    ], tried.candidates, t`No agents were available.`));
}
