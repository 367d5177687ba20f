// Questions in front of the page.

import { make } from './dom.js';
import { t } from './words.js';

// Asks for `fields`, which are [name, label, hint, attributes], and does `work` with them. When that fails, it says why and
// stays open. `work` may return nodes to show instead of the questions.
export function ask(title, fields, label, work) {
  const error = make('p', { role: 'alert', class: 'badge bad', hidden: true });
  const inputs = fields.map(([name, text, hint, attributes = {}]) =>
    make('label', {}, text, hint ? make('small', {}, hint) : '', make('input', { name, autocomplete: 'off', ...attributes })));
  const button = make('button', { type: 'submit' }, label);
  const form = make('form', {}, inputs, error, make('div', { class: 'row' }, button, close(t`Cancel`)));
  const dialog = open(title, form);
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    button.disabled = true;
    error.hidden = true;
    try {
      const result = await work(Object.fromEntries(new FormData(form)));
      if (result) form.replaceWith(...[result].flat(), close(t`Done`));
      else dialog.close();
    } catch (problem) {
      error.textContent = problem.message;
      error.hidden = false;
    }
    button.disabled = false;
  });
}

export function open(title, ...content) {
  const dialog = make('dialog', { 'aria-label': title }, make('h2', {}, title), ...content);
  dialog.addEventListener('close', () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

export function close(label) {
  return make('button', { type: 'button', class: 'quiet', onclick: (event) => event.target.closest('dialog').close() }, label);
}

// Lines to copy.
export function lines(text) {
  const copy = make('button', { type: 'button', class: 'quiet', onclick: () => navigator.clipboard.writeText(text) }, t`Copy`);
  return make('div', {}, make('pre', {}, text), copy);
}
