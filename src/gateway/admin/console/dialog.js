// Modal dialogs.

import { el } from './dom.js';
import { t } from './i18n.js';

// Shows a form and passes its values to `onSubmit`. Each of `fields` is [name, label, hint, attributes].
// After an error, the dialog shows it and stays open. `onSubmit` may return nodes that replace the form.
export function formDialog(title, fields, label, onSubmit) {
  const error = el('p', { role: 'alert', class: 'badge bad', hidden: true });
  const inputs = fields.map(([name, text, hint, attributes = {}]) =>
    el('label', {}, text, hint ? el('small', {}, hint) : '', el('input', { name, autocomplete: 'off', ...attributes })));
  const button = el('button', { type: 'submit' }, label);
  const form = el('form', {}, inputs, error, el('div', { class: 'row' }, button, closeButton(t`Cancel`)));
  const dialog = openDialog(title, form);
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    button.disabled = true;
    error.hidden = true;
    try {
      const result = await onSubmit(Object.fromEntries(new FormData(form)));
      if (result) form.replaceWith(...[result].flat(), closeButton(t`Done`));
      else dialog.close();
    } catch (failure) {
      error.textContent = failure.message;
      error.hidden = false;
    }
    button.disabled = false;
  });
}

export function openDialog(title, ...content) {
  const dialog = el('dialog', { 'aria-label': title }, el('h2', {}, title), ...content);
  dialog.addEventListener('close', () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

export function closeButton(label) {
  return el('button', { type: 'button', class: 'quiet', onclick: (event) => event.target.closest('dialog').close() }, label);
}

// Preformatted text with a copy button.
export function copyableText(text) {
  const copy = el('button', { type: 'button', class: 'quiet', onclick: () => navigator.clipboard.writeText(text) }, t`Copy`);
  return el('div', {}, el('pre', {}, text), copy);
}
