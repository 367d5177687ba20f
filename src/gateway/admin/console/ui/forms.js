// Form fields, forms with inline errors, and filters that are kept in the URL.

import { el, flatten } from '../dom.js';
import { richText } from './layout.js';
import { query, setQuery } from '../router.js';

const TYPING_PAUSE_MS = 200;
let fieldCount = 0;

// An error that a form shows under the field called `name`.
export class FieldError extends Error {
  /** @param {string} name @param {string} message */
  constructor(name, message) {
    super(message);
    this.field = name;
  }
}

/** @param {FieldAttributes} attributes */
function control({ options, type, value, ...rest }) {
  const attributes = /** @type {Attributes<HTMLElement>} */ (rest);
  if (options) {
    const pairs = options.map((option) => (Array.isArray(option) ? option : [option, option]));
    return el('select', attributes,
      pairs.map(([key, text]) => el('option', { value: key, selected: String(key) === String(value) }, text)));
  }
  if (type === 'textarea') return el('textarea', { spellcheck: 'false', ...attributes }, value);
  return el('input', { type, value, autocomplete: 'off', ...attributes });
}

// A labeled control. `attributes.type` is any input type or `textarea`. With `attributes.options`, a list of values or
// of [value, label], it is a select. The control is available as the `input` property of the result.
/**
 * @param {string | undefined} name
 * @param {string} label
 * @param {Child} [hint]
 * @param {FieldAttributes} [attributes]
 */
export function field(name, label, hint, attributes = {}) {
  fieldCount += 1;
  const id = `field-${fieldCount}`;
  const input = control({ name, id, 'aria-describedby': `${id}-hint ${id}-error`, ...attributes });
  const caption = el('label', { for: id }, label);
  const isChoice = ['checkbox', 'radio'].includes(attributes.type ?? '');
  const node = el('div', { class: isChoice ? 'field choice' : 'field' }, isChoice ? [input, caption] : [caption, input],
    el('small', { id: `${id}-hint` }, hint), el('small', { id: `${id}-error`, class: 'field-error', role: 'alert' }));
  return /** @type {FieldElement} */ (Object.assign(node, { input }));
}

/** @param {Element} input @param {string} message */
function setFieldError(input, message) {
  input.ariaInvalid = message ? 'true' : null;
  const container = /** @type {Element} */ (input.closest('.field'));
  /** @type {Element} */ (container.querySelector('.field-error')).replaceChildren(...richText(message));
}

// Returns a form's values by name. A checkbox without a value yields a boolean; those with values yield a list.
/** @param {HTMLFormElement} element */
export function formValues(element) {
  const data = new FormData(element);
  /** @type {FormValues} */
  const values = Object.fromEntries(data);
  const boxes = /** @type {NodeListOf<HTMLInputElement>} */ (element.querySelectorAll('input[type=checkbox][name]'));
  for (const box of boxes) {
    values[box.name] = box.hasAttribute('value') ? data.getAll(box.name) : box.checked;
  }
  return values;
}

/**
 * A form that passes its values to `onSubmit` and shows what that throws: a FieldError under its field, and any other
 * error above the buttons. Each of `fields` is an element, or the arguments of `field` as an array.
 * `buttons` appear before the submit button.
 * @param {FormField[]} fields
 * @param {string} label
 * @param {(values: FormValues) => unknown} onSubmit
 * @param {{danger?: boolean, buttons?: Child}} [options]
 */
export function form(fields, label, onSubmit, { danger = false, buttons } = {}) {
  const error = el('p', { role: 'alert', class: 'problem', hidden: true });
  const submit = el('button', { type: 'submit', class: danger ? 'danger' : 'primary' }, label);
  /** @param {SubmitEvent} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = true;
    error.hidden = true;
    element.querySelectorAll('.field [aria-invalid]').forEach((input) => setFieldError(input, ''));
    try {
      await onSubmit(formValues(element));
    } catch (thrown) {
      const failure = /** @type {Failure} */ (thrown);
      const input = failure.field && element.querySelector(`.field [name="${failure.field}"]`);
      if (input) setFieldError(input, failure.message);
      else error.replaceChildren(...richText(failure.message));
      error.hidden = Boolean(input);
      if (input instanceof HTMLElement) input.focus();
    }
    submit.disabled = false;
  };
  const controls = fields.map((entry) => (Array.isArray(entry) ? field(...entry) : entry));
  const element = el('form', { onsubmit }, controls, error, el('div', { class: 'row end' }, buttons, submit));
  return element;
}

// A row of filters whose values are the page's query parameters. Each of `filters` is [name, label, attributes] or an
// element. `onChange` runs after the URL has changed. Keep the row outside live views. `extras` appear at its end.
/** @param {(FilterSpec | Node | Falsy)[]} filters @param {Action} onChange @param {...Child} extras */
export function filterBar(filters, onChange, ...extras) {
  /** @type {number | undefined} */
  let timer;
  const fields = filters.filter(Boolean).map((filter) => {
    if (filter instanceof Node) return filter;
    const [name, label, attributes = { type: 'search' }] = filter;
    const isCheckbox = attributes.type === 'checkbox';
    const current = query()[name];
    /** @param {ControlEvent} event */
    const oninput = ({ target }) => {
      setQuery({ [name]: isCheckbox ? target.checked : target.value.trim() });
      clearTimeout(timer);
      timer = setTimeout(onChange, isCheckbox || attributes.options ? 0 : TYPING_PAUSE_MS);
    };
    const state = isCheckbox ? { checked: current === 'true' } : { value: current ?? attributes.value };
    return field(name, label, '', { ...attributes, ...state, oninput });
  });
  return el('div', { class: 'filters' }, fields, flatten(extras).length > 0 && el('div', { class: 'row end' }, extras));
}
