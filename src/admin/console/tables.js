// Tables that the console and an agent's own page both show.

import { ago, badge, bytes, make, table } from './dom.js';
import { t } from './words.js';

const ROWS_MAX = 50;
const VERDICTS = { up: ['good', t`Reached`], suspect: ['warn', t`Doubtful`], down: ['bad', t`Not reached`] };

// `name` gives a session's first cell.
export function sessionRows(sessions, name) {
  return table(t`Sessions`, [
    [t`Session`, name],
    [t`Resource`, (session) => session.resource],
    [t`Caller`, (session) => session.caller_name || session.caller],
    [t`Member`, (session) => session.member_name],
    [t`Began`, (session) => ago(session.opened_ms)],
    [t`Sent`, (session) => bytes(session.bytes_up), 'number'],
    [t`Received`, (session) => bytes(session.bytes_down), 'number'],
    [t`Outcome`, (session) => [badge(session.outcome), make('div', { class: 'soft' }, session.detail)]],
  ], sessions, t`No sessions.`);
}

// Which member reaches which resource, those with most troubles first. `judge` gives a `verdict` and its `detail`, or nothing.
export function reach({ members, resources }, judge) {
  if (!members.length || !resources.length) return [];
  const rows = resources.toSorted((one, other) => other.troubles.length - one.troubles.length).slice(0, ROWS_MAX);
  const columns = members.map((member) => [member.name || member.id, (resource) => verdict(judge(member, resource))]);
  return [make('section', {}, make('h2', {}, t`Who reaches what`),
    table(t`Who reaches what`, [[t`Resource`, (resource) => resource.name], ...columns], rows),
    rows.length < resources.length ? make('p', { class: 'soft' }, t`and ${resources.length - rows.length} more`) : '')];
}

export function verdict(judged) {
  const [kind, text] = VERDICTS[judged?.verdict] ?? ['', t`Not known`];
  return [make('span', { class: `badge ${kind}` }, text), make('div', { class: 'soft' }, judged?.detail)];
}
