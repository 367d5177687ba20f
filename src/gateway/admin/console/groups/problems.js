// Shows the problems that diagnosis.js finds.

import { el, relativeTime } from '../dom.js';
import { icon } from '../ui/icons.js';
import { callout, richText } from '../ui/layout.js';
import { t } from '../i18n.js';

/** @param {Problem} problem */
function problemItem({ kind, title, detail, fix, links = [], count = 0, time }) {
  const when = [count > 1 && [t`${count} times, last`, ' '], relativeTime(time)];
  return el('li', { class: kind, 'data-key': title }, icon(kind),
    el('div', {},
      el('div', { class: 'row' }, el('strong', {}, title), time && el('small', {}, when)),
      detail && el('p', {}, richText(detail)),
      fix && el('p', { class: 'soft' }, el('strong', {}, t`Likely fix:`), ' ', richText(fix))),
    el('div', { class: 'row' }, links.map(([label, href]) => el('a', { href }, label))));
}

// A panel with one entry for each problem, or nothing if there are none.
/** @param {Problem[]} problems @param {Child} [footer] */
export const problemsCard = (problems, footer) => problems.length > 0 &&
  el('section', { 'data-key': 'problems' }, el('h2', {}, t`Needs attention`),
    el('ul', { class: 'problems' }, problems.map(problemItem)), footer);

// A warning that a response lacks the data of some gateways, or nothing.
/** @param {Api.UnreachableGateway[]} gateways */
export const unreachableNote = (gateways) => gateways.length > 0 &&
  callout('warn',
    t`These figures omit gateways that did not respond: ${gateways.map(({ gateway }) => gateway).join(', ')}`);
