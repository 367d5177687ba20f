// Who changed what.

import { get } from './api.js';
import { action, ago, badge, make, notice, table } from './dom.js';
import { live } from './live.js';
import { t } from './words.js';

const PAGE = 50;

export function show() {
  const failed = make('input', { type: 'checkbox' });
  const load = (read, token) => read('audit', { page_size: PAGE, failed: failed.checked, page_token: token });
  const older = make('div', { class: 'parts' });
  let last;
  let newest;
  // Once earlier ones are shown, what is above them stays: there must be no gap.
  const entries = live(async (read) => (last !== undefined ? newest : (newest = await load(read))), (page) => rows(page.entries));
  const more = action(t`Load more`, async () => {
    const from = last ?? newest.next_page_token;
    if (!from) return notice(t`There are no older entries.`);
    const { entries: next, next_page_token: token } = await load(get, from);
    last = token;
    older.append(rows(next));
  });
  failed.addEventListener('change', () => {
    last = undefined;
    older.replaceChildren();
    return entries.refresh();
  });
  return [
    make('div', { class: 'row' }, make('h1', {}, t`Audit log`), make('label', { class: 'row' }, failed, t`Failed only`)),
    make('section', {}, entries, older, more),
  ];
}

function rows(entries) {
  return table(t`Audit log`, [
    [t`Time`, (entry) => ago(entry.create_time)],
    [t`Actor`, (entry) => [entry.actor, make('div', { class: 'soft' }, entry.actor_address)]],
    [t`Action`, (entry) => make('code', {}, entry.action)],
    [t`Target`, (entry) => [entry.subject, ...entry.changes.map((change) => make('div', { class: 'soft' }, change))]],
    [t`Result`, (entry) => badge(entry.outcome, entry.outcome === 'ok' ? 'OK' : entry.outcome)],
  ], entries, t`No entries to show.`);
}
