// The list of a group's config revisions, with their changes and rollback.

import { post } from '../api.js';
import { closeButton, confirmDialog, openDialog } from '../ui/dialog.js';
import { diffView } from '../ui/diff-view.js';
import { actionButton, colorBadge, el, relativeTime, table } from '../dom.js';
import { card, toast } from '../ui/layout.js';
import { liveView } from '../live.js';
import { can } from '../user.js';
import { t } from '../i18n.js';

/** @typedef {`groups/${string}/config`} ConfigPath */

const MAX_REVISIONS = 20;
const MAX_SUMMARY_ITEMS = 3;

// Returns the list. `path` is the config's URL. `onRevision` is called with the newest revision after each update.
/** @param {ConfigPath} path @param {(revision: number) => unknown} onRevision */
export function configHistory(path, onRevision) {
  /** @param {Read} read @returns {Promise<Api.ConfigHistory & {error?: Error}>} */
  const load = async (read) => {
    // The history comes from an agent, so it can be unavailable while the config is not. One more entry than is shown
    // provides the base of the oldest one's diff.
    const history = await read(`${path}/history`, { limit: MAX_REVISIONS + 1 })
      .catch((error) => ({ entries: [], error }));
    if (history.entries.length) await onRevision(history.entries[0].revision);
    return history;
  };
  /** @type {View} */
  const view = liveView(load, ({ entries, error }) => {
    const rows = entries.slice(0, MAX_REVISIONS)
      .map((entry, at) => ({ ...entry, id: entry.revision, previous: entries[at + 1], isCurrent: at === 0 }));
    return table(t`History`, [
      [t`Revision`, (entry) => [entry.revision, ' ', entry.isCurrent && colorBadge('info', t`Current`)]],
      [t`Saved`, (entry) => [relativeTime(entry.create_time), el('div', { class: 'soft' }, entry.author)]],
      [t`Changes`, ({ diff }) => summarize(diff)],
      [t`Actions`, (entry) => [
        can('operator') && !entry.isCurrent && actionButton(t`Roll back`,
          () => rollBack(path, entries[0], entry, view.refresh), { subject: t`to revision ${entry.revision}` }),
        actionButton(t`View`, () => showChanges(entry), { subject: t`revision ${entry.revision}` }),
      ], 'actions'],
    ], rows, error ? t`The history is unavailable: ${error.message}` : t`No revisions yet.`);
  });
  return card(t`History`, view);
}

// Each line of `diff` is a sign and a setting. A changed resource has a line for each of its two versions.
/** @param {string[]} diff */
function summarize(diff) {
  /** @type {Map<string, string>} */
  const changes = new Map();
  for (const line of diff) {
    const subject = /^. resource (\S+)/.exec(line)?.[1] ?? line.slice(2);
    const change = line.startsWith('+') ? t`Added ${subject}` : t`Removed ${subject}`;
    changes.set(subject, changes.has(subject) ? t`Changed ${subject}` : change);
  }
  const shown = [...changes.values()].slice(0, MAX_SUMMARY_ITEMS).join(', ');
  return changes.size > MAX_SUMMARY_ITEMS ? t`${shown} and ${changes.size - MAX_SUMMARY_ITEMS} more` : shown;
}

/** @param {Api.HistoryEntry & {previous?: Api.HistoryEntry}} entry */
function showChanges({ revision, document, previous, diff }) {
  const changes = previous ? diffView(t`Changes`, previous.document, document) : el('pre', {}, diff.join('\n'));
  openDialog(t`Changes in revision ${revision}`, changes, closeButton(t`Done`)).classList.add('wide');
}

/**
 * @param {ConfigPath} path
 * @param {Api.HistoryEntry} current
 * @param {Api.HistoryEntry} entry
 * @param {Action} refresh
 */
function rollBack(path, current, { revision, document }, refresh) {
  confirmDialog(t`Roll back to revision ${revision}?`, [
    el('p', {}, t`This saves a new revision with these changes:`),
    diffView(t`Changes`, current.document, document),
  ], t`Roll back`, async () => {
    await post(`${path}/rollback`, { revision, expected_revision: current.revision });
    toast(t`Rolled back to revision ${revision}.`);
    await refresh();
  }).classList.add('wide');
}
