// A group's configuration as a document, with its history.

import { get, post, put } from './api.js';
import { ago, make } from './dom.js';
import { close, open } from './dialog.js';
import { t } from './words.js';

export async function editor(group) {
  const [config, { entries }] = await Promise.all([get(`${group}/config`), get(`${group}/config/history`, { limit: 20 })]);
  const error = make('p', { role: 'alert', class: 'badge bad', hidden: true });
  const text = make('textarea', { spellcheck: 'false', 'aria-label': t`Configuration` });
  text.value = config.document;
  // Nobody's change is lost: the gateway refuses this one if the config is no longer the one that is shown.
  const change = (work) => async () => {
    error.hidden = true;
    await work().then(() => dialog.close(), (problem) => {
      error.textContent = problem.message;
      error.hidden = false;
    });
  };
  const save = change(() => put(`${group}/config`, { document: text.value }, config.revision));
  const back = (revision) => change(() => post(`${group}/config/rollback`, { revision, expected_revision: config.revision }));
  const history = entries.map((entry) => make('details', {},
    make('summary', {}, t`Revision ${entry.revision} by ${entry.author}`, ' ', ago(entry.create_time)),
    make('pre', {}, entry.diff.join('\n')),
    entry.revision === config.revision ? '' : make('button', { type: 'button', class: 'quiet', onclick: back(entry.revision) }, t`Roll back to this revision`)));
  const dialog = open(t`Configuration (revision ${config.revision})`, text, error,
    make('div', { class: 'row' }, make('button', { type: 'button', onclick: save }, t`Save`), close(t`Close`)), ...history);
}
