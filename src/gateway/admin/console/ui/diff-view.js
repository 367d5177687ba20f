// Shows the differences between two texts.

import { el } from '../dom.js';
import { t } from '../i18n.js';
import { diffLines } from './line-diff.js';

const CONTEXT_LINES = 3;
// A top-level key, or the name of a resource.
const HEADING = /^ {0,2}[\w.-]+:$/;

// A unified diff. `label` names it for screen readers.
/** @param {string} label @param {string} before @param {string} after */
export function diffView(label, before, after) {
  const lines = before.split('\n');
  const edits = diffLines(lines, after.split('\n'));
  if (!edits.length) return el('p', { class: 'soft' }, t`No differences.`);
  /** @type {HTMLElement[]} */
  const rows = [];
  /** @param {'span' | 'del' | 'ins'} tag @param {string} sign @param {string[]} texts */
  const add = (tag, sign, texts) => texts.forEach((text) => rows.push(el(tag, {}, `${sign} ${text}\n`)));
  /** @param {number} start @param {number} end @param {number} head @param {number} tail */
  const addUnchanged = (start, end, head, tail) => {
    const texts = lines.slice(start, end);
    if (texts.length <= head + tail + 1) return add('span', ' ', texts);
    add('span', ' ', texts.slice(0, head));
    const heading = tail ? lines.slice(0, end - tail).findLast((line) => HEADING.test(line)) : '';
    rows.push(el('span', { class: 'soft' }, `  ⋯ ${heading?.trim() ?? ''}\n`));
    return add('span', ' ', texts.slice(texts.length - tail));
  };
  edits.forEach((edit, index) => {
    addUnchanged(edits[index - 1]?.end ?? 0, edit.start, index ? CONTEXT_LINES : 0, CONTEXT_LINES);
    add('del', '-', lines.slice(edit.start, edit.end));
    add('ins', '+', edit.lines);
  });
  addUnchanged(edits[edits.length - 1].end, lines.length, CONTEXT_LINES, 0);
  return el('pre', { class: 'diff', role: 'group', 'aria-label': label }, rows);
}
