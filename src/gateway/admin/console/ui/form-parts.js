// Parts of longer forms: groups of choices, optional sections, and fields that depend on other fields.

import { el } from '../dom.js';
import { field, formValues } from './forms.js';

/** @typedef {HTMLFieldSetElement & {isShown: (values: FormValues) => unknown}} Conditional */

// A group of radio buttons, of which the user must select one. Each of `options` is [value, label, hint].
/** @param {string} name @param {string} legend @param {(string[] | false)[]} options @param {string} selected */
export function radioGroup(name, legend, options, selected) {
  /** @param {string[]} option */
  const radio = ([value, label, hint]) =>
    field(name, label, hint, { type: 'radio', value, checked: value === selected, required: true });
  return el('fieldset', { class: 'options' }, el('legend', {}, legend), options.filter(Boolean).map(radio));
}

// A section that is closed at first. It opens when one of its fields has an error.
/** @param {string} title @param {Child} fields */
export function disclosure(title, fields, isOpen = false) {
  const details = el('details', { open: isOpen }, el('summary', {}, title), el('div', { class: 'parts' }, fields));
  const open = () => details.toggleAttribute('open', true);
  details.addEventListener('invalid', open, { capture: true });
  new MutationObserver(open).observe(details, { subtree: true, attributeFilter: ['aria-invalid'] });
  return details;
}

// Fields that are shown and submitted only while `isShown` returns true for the form's values.
// The form needs `followConditions`.
/** @param {Conditional['isShown']} isShown @param {...Child} fields */
export function conditional(isShown, ...fields) {
  return Object.assign(el('fieldset', { class: 'conditional', role: 'none' }, fields), { isShown });
}

// Keeps the `conditional` fields of a form up to date, and returns the form.
/** @param {HTMLFormElement} form */
export function followConditions(form) {
  const conditionals = () => /** @type {NodeListOf<Conditional>} */ (form.querySelectorAll('.conditional'));
  const update = () => conditionals().forEach((fields) => {
    fields.hidden = !fields.isShown(formValues(form));
    fields.disabled = fields.hidden;
  });
  form.addEventListener('input', update);
  update();
  return form;
}
