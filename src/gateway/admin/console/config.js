// The dialog for editing a group's configuration and viewing its history.

import { get, post, put } from './api.js';
import { relativeTime, el } from './dom.js';
import { closeButton, openDialog } from './dialog.js';
import { t } from './i18n.js';

export async function editor(group) {
  const [config, { entries }] = await Promise.all([get(`${group}/config`), get(`${group}/config/history`, { limit: 20 })]);
  const error = el('p', { role: 'alert', class: 'badge bad', hidden: true });
  const text = el('textarea', { spellcheck: 'false', 'aria-label': t`Configuration` });
  text.value = config.document;
  // Both requests carry the displayed revision, so the gateway rejects them after a concurrent change.
  const submitHandler = (request) => async () => {
    error.hidden = true;
    await request().then(() => dialog.close(), (failure) => {
      error.textContent = failure.message;
      error.hidden = false;
    });
  };
  const save = submitHandler(() => put(`${group}/config`, { document: text.value }, config.revision));
  const rollbackHandler = (revision) => submitHandler(() => post(`${group}/config/rollback`, { revision, expected_revision: config.revision }));
  const history = entries.map((entry) => el('details', {},
    el('summary', {}, t`Revision ${entry.revision} by ${entry.author}`, ' ', relativeTime(entry.create_time)),
    el('pre', {}, entry.diff.join('\n')),
    entry.revision === config.revision ? '' : el('button', { type: 'button', class: 'quiet', onclick: rollbackHandler(entry.revision) }, t`Roll back to this revision`)));
  const dialog = openDialog(t`Configuration (revision ${config.revision})`, text, error,
    el('div', { class: 'row' }, el('button', { type: 'button', onclick: save }, t`Save`), closeButton(t`Close`)), ...history);
}
