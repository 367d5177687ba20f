// A YAML editor with line numbers, highlighting and inline errors. It is a text area with transparent text, on top of
// a copy of that text which carries the decorations.

import { el } from '../dom.js';
import { diffLines } from './line-diff.js';

// The indentation, an optional key, the value and an optional comment.
const LINE = /^(\s*(?:- )?)([\w.-]+:(?= |$))?(.*?)((?:(?<=^|\s)#.*)?)$/s;

// Returns { element, getText, setText, showErrors, goToLine }. `onInput` is called after each edit by the user.
/** @param {{label: string, readOnly: boolean, onInput: Action}} options */
export function yamlEditor({ label, readOnly, onInput }) {
  const copy = el('div', { class: 'editor-lines', 'aria-hidden': 'true' });
  const input = el('textarea', {
    'aria-label': label, readonly: readOnly, wrap: 'off', rows: 1, spellcheck: 'false', autocapitalize: 'off',
  });
  /** @type {string[]} */
  let lines = [];

  // Only changed lines are rendered again, which keeps typing fast in a long document.
  const render = () => {
    const updated = input.value.split('\n');
    for (const edit of diffLines(lines, updated).reverse()) {
      const next = copy.children[edit.end] ?? null;
      [...copy.children].slice(edit.start, edit.end).forEach((line) => line.remove());
      edit.lines.forEach((line) => copy.insertBefore(highlight(line), next));
    }
    lines = updated;
    input.scrollTo(0, 0);
  };
  input.addEventListener('input', () => {
    render();
    onInput();
  });

  return {
    element: el('div', { class: 'editor' }, copy, input),
    getText: () => input.value,
    /** @param {string} text */
    setText(text) {
      input.value = text;
      render();
    },
    // Each of `errors` has a `message` and a `line`, which starts at 1 and is 0 if the error has none.
    /** @param {Api.DocumentError[]} errors */
    showErrors(errors) {
      copy.querySelectorAll('[data-error]').forEach((line) => line.removeAttribute('data-error'));
      for (const { line, message } of errors.toReversed()) copy.children[line - 1]?.setAttribute('data-error', message);
      input.setAttribute('aria-invalid', String(errors.length > 0));
    },
    /** @param {number} line */
    goToLine(line) {
      const offset = lines.slice(0, line).join('\n').length;
      input.focus({ preventScroll: true });
      input.setSelectionRange(offset, offset);
      copy.children[line - 1]?.scrollIntoView({ block: 'center', inline: 'start' });
    },
  };
}

/** @param {string} line */
function highlight(line) {
  const [, indentation, key, value, comment] = /** @type {RegExpExecArray} */ (LINE.exec(line));
  return el('div', {}, indentation, key && el('span', { class: 'key' }, key), value,
    comment && el('span', { class: 'soft' }, comment));
}
