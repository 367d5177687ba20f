// Who is connected to what, and how the member was chosen.

import { path, remove } from './api.js';
import { action, ago, badge, bytes, make, pager, table } from './dom.js';
import { live } from './live.js';
import { sessionRows } from './tables.js';
import { t } from './words.js';

const PAGE = 50;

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
    make('div', { class: 'row' }, make('h1', {}, t`Sessions`), make('label', { class: 'row' }, failed, t`Only those that failed`)),
    make('section', {}, sessions),
  ];
}

function all({ sessions, total_open: open, missing }) {
  const unheard = missing.map(({ gateway, why }) => make('p', { class: 'badge warn' }, t`${gateway} is missing: ${why}`));
  return [make('p', { class: 'soft' }, t`${open} open now`), ...unheard, sessionTable(sessions)];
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
    return parts(id, session, names);
  });
  record.className = 'parts';
  return [title, record];
}

function parts(id, session, names) {
  const [caller, resource] = [session.caller_name || session.caller, `${session.group}/${session.resource}`];
  return [
    make('section', {}, make('div', { class: 'row' }, badge(session.outcome), make('span', {}, session.detail), ago(session.opened_ms),
      session.closed_ms ? '' : action(t`End it`, () => remove(path('sessions', id)))),
    make('p', {}, session.member_name ? t`${caller} to ${resource} through ${session.member_name}.` : t`${caller} to ${resource}.`,
      ' ', t`${bytes(session.bytes_up)} sent, ${bytes(session.bytes_down)} received.`)),
    ...session.attempts.map((tried, number) => attempt(tried, number, names)),
  ];
}

function attempt(tried, number, names) {
  const name = (member) => make(member === tried.chosen ? 'strong' : 'span', {}, names[member] ?? member);
  return make('section', {},
    make('h2', {}, t`Attempt ${number + 1}: ${tried.result} after ${(tried.took_us / 1000).toFixed(1)} ms`),
    table(t`Attempt ${number + 1}`, [
      [t`Member`, (candidate) => name(candidate.member)],
      [t`Score, lower is better`, (candidate) => candidate.score.toFixed(3), 'number'],
      [t`Sessions`, (candidate) => candidate.sessions, 'number'],
      [t`Left out`, (candidate) => candidate.excluded || (candidate.member === tried.chosen ? t`chosen by ${tried.rule}` : '')],
    ], tried.candidates, t`There was no member to try.`));
}
