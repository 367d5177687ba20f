// The audit log page.

import { get } from './api.js';
import { actionButton, relativeTime, badge, el, showNotice, table } from './dom.js';
import { liveView } from './live.js';
import { t } from './i18n.js';

const PAGE_SIZE = 50;

export function show() {
  const failed = el('input', { type: 'checkbox' });
  const load = (read, token) => read('audit', { page_size: PAGE_SIZE, failed: failed.checked, page_token: token });
  const older = el('div', { class: 'parts' });
  let nextToken;
  let newest;
  // Stop updating the first page once older entries are shown, so that no gap opens between them.
  const entries = liveView(async (read) => (nextToken !== undefined ? newest : (newest = await load(read))), (page) => auditTable(page.entries));
  const loadMore = actionButton(t`Load more`, async () => {
    const pageToken = nextToken ?? newest.next_page_token;
    if (!pageToken) return showNotice(t`There are no older entries.`);
    const { entries: next, next_page_token: token } = await load(get, pageToken);
    nextToken = token;
    older.append(auditTable(next));
  });
  failed.addEventListener('change', () => {
    nextToken = undefined;
    older.replaceChildren();
    return entries.refresh();
  });
  return [
    el('div', { class: 'row' }, el('h1', {}, t`Audit log`), el('label', { class: 'row' }, failed, t`Failed only`)),
    el('section', {}, entries, older, loadMore),
  ];
}

function auditTable(entries) {
  return table(t`Audit log`, [
    [t`Time`, (entry) => relativeTime(entry.create_time)],
    [t`Actor`, (entry) => [entry.actor, el('div', { class: 'soft' }, entry.actor_address)]],
    [t`Action`, (entry) => el('code', {}, entry.action)],
    [t`Target`, (entry) => [entry.subject, ...entry.changes.map((change) => el('div', { class: 'soft' }, change))]],
    [t`Result`, (entry) => badge(entry.outcome, entry.outcome === 'ok' ? 'OK' : entry.outcome)],
  ], entries, t`No entries to show.`);
}
