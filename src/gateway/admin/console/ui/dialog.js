// Modal dialogs, and the field that shows text to copy.

import { el, flatten } from '../dom.js';
import { FieldError, form } from './forms.js';
import { icon } from './icons.js';
import { t } from '../i18n.js';

const COPIED_MS = 2000;

// Opens a dialog and returns it. Add the class `wide` to it for tables or long commands.
/** @param {string} title @param {...Child} content */
export function openDialog(title, ...content) {
  const dialog = el('dialog', { 'aria-label': title }, el('h2', {}, title), content);
  dialog.addEventListener('close', () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

// A button that closes the dialog that it is in.
/** @param {string} label */
export function closeButton(label) {
  /** @param {EventOn<HTMLElement>} event */
  const onclick = ({ currentTarget }) => /** @type {HTMLDialogElement} */ (currentTarget.closest('dialog')).close();
  return el('button', { type: 'button', class: 'quiet close', onclick }, label);
}

/**
 * Opens a dialog with a `form`, and returns the dialog. It stays open after an error.
 * `onSubmit` may return elements that replace the form, such as a new token.
 * @param {string} title
 * @param {FormField[]} fields
 * @param {string} label
 * @param {(values: FormValues) => unknown} onSubmit
 * @param {{danger?: boolean}} [options]
 * @returns {HTMLDialogElement}
 */
export function formDialog(title, fields, label, onSubmit, { danger } = {}) {
  const element = form(fields, label, async (values) => {
    const result = flatten(await onSubmit(values)).filter((node) => node instanceof Node);
    if (!result.length) return dialog.close();
    const done = closeButton(t`Done`);
    element.replaceWith(...result, done);
    dialog.scrollTop = 0;
    return done.focus({ preventScroll: true });
  }, { danger, buttons: closeButton(t`Cancel`) });
  const dialog = openDialog(title, element);
  return dialog;
}

/**
 * Asks before a destructive action. `consequence` says what will happen. With `typeToConfirm`, the user must type that
 * name. `fields` are extra form fields, whose values `onConfirm` receives.
 * @param {string} title
 * @param {Child} consequence
 * @param {string} label
 * @param {(values: FormValues) => unknown} onConfirm
 * @param {{typeToConfirm?: string, fields?: FormField[]}} [options]
 */
export function confirmDialog(title, consequence, label, onConfirm, { typeToConfirm: name, fields = [] } = {}) {
  /** @type {FormField} */
  const check = name && ['confirmation', t`Type ${name} to confirm`, '', { required: true }];
  return formDialog(title, [el('div', { class: 'parts' }, consequence), ...fields, check], label, (values) => {
    if (name && values.confirmation.trim() !== name) throw new FieldError('confirmation', t`The name does not match.`);
    return onConfirm(values);
  }, { danger: true });
}

// Preformatted text with a copy button. `subject` names the text for screen readers.
/** @param {string} text @param {string} [subject] */
export function copyableText(text, subject) {
  /** @param {EventOn<HTMLElement>} event */
  const onclick = async ({ currentTarget: button }) => {
    const selection = /** @type {Selection} */ (getSelection());
    selection.selectAllChildren(/** @type {Node} */ (button.previousSibling));
    // If the browser denies access to the clipboard, the text stays selected for the user to copy.
    if (!await navigator.clipboard?.writeText(text).then(() => true, () => false)) return;
    button.replaceChildren(icon('good'));
    setTimeout(() => button.replaceChildren(icon('copy')), COPIED_MS);
  };
  const label = subject ? t`Copy ${subject}` : t`Copy`;
  return el('div', { class: 'copy' }, el('pre', {}, text),
    el('button', { type: 'button', class: 'ghost', 'aria-label': label, title: label, onclick }, icon('copy')));
}
