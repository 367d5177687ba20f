// The building blocks of a page.

import { el, flatten } from '../dom.js';
import { icon } from './icons.js';
import { t } from '../i18n.js';

const TOAST_MS = 5000;
const WARNING_TOAST_MS = 15_000;
let tabListCount = 0;

/**
 * The top of a page. `crumbs` lists the parent pages as [label, href]. `status` appears beside the title.
 * @param {string} title
 * @param {{crumbs?: string[][], status?: Child, description?: Child, actions?: Child}} [options]
 */
export function pageHeader(title, { crumbs = [], status, description, actions } = {}) {
  const trail = el('nav', { class: 'crumbs', 'aria-label': t`Breadcrumbs` },
    crumbs.map(([label, href]) => el('a', { href }, label)));
  return el('div', { class: 'page-header' }, crumbs.length > 0 && trail,
    el('div', { class: 'page-title' }, el('div', { class: 'row' }, el('h1', {}, title), status),
      description && el('div', { class: 'soft' }, description)),
    el('div', { class: 'row' }, actions));
}

// A panel. `heading` is a title, '' for none, or { title, description, actions }.
/** @param {string | {title: string, description?: Child, actions?: Child}} heading @param {...Child} content */
export function card(heading, ...content) {
  const { title, description, actions } = typeof heading === 'string' ? { title: heading } : heading;
  return el('section', {},
    title && el('div', { class: 'card-header' },
      el('div', {}, el('h2', {}, title), description && el('p', { class: 'soft' }, description)),
      actions && el('div', { class: 'row' }, actions)),
    content);
}

// A link that looks like a button. `kind` is `quiet` or `primary`.
/** @param {string} label @param {string} href */
export const linkButton = (label, href, kind = 'quiet') => el('a', { href, class: `button ${kind}` }, label);

// Tabs that are pages. Each of `tabs` is [label, href, whether it is the current page, count].
/** @param {string} label @param {([label: string, href: string, isCurrent: boolean, count?: number] | false)[]} tabs */
export function tabLinks(label, tabs) {
  return el('nav', { class: 'tabs', 'aria-label': label }, tabs.filter(Boolean).map(([text, href, isCurrent, count]) =>
    el('a', { href, 'aria-current': isCurrent && 'page' }, text,
      count !== undefined && count > 0 && el('span', { class: 'count' }, count))));
}

// Tabs that switch content in place. Each of `tabs` is [label, function that returns the content].
// The element has state, so keep it outside live views.
/** @param {string} label @param {Tab[]} tabs */
export function tabPanels(label, tabs, initial = 0) {
  tabListCount += 1;
  const id = `tabs-${tabListCount}`;
  const panel = el('div', { role: 'tabpanel', class: 'parts', id });
  const buttons = tabs.map(([text], at) =>
    el('button', { type: 'button', role: 'tab', id: `${id}-${at}`, 'aria-controls': id, onclick: () => select(at) },
      text));
  /** @param {number} selected */
  function select(selected) {
    buttons.forEach((button, at) => {
      button.ariaSelected = String(at === selected);
      button.tabIndex = at === selected ? 0 : -1;
    });
    panel.setAttribute('aria-labelledby', buttons[selected].id);
    panel.replaceChildren(...flatten(tabs[selected][1]()));
  }
  /** @param {KeyboardEvent} event */
  const onkeydown = ({ key, target }) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[key];
    if (!step) return;
    const current = buttons.indexOf(/** @type {HTMLButtonElement} */ (target));
    const next = /** @type {HTMLButtonElement} */ (buttons.at((current + step) % buttons.length));
    next.focus();
    next.click();
  };
  select(initial);
  const list = el('div', { class: 'tabs', role: 'tablist', 'aria-label': label, onkeydown }, buttons);
  return el('div', { class: 'parts' }, list, panel);
}

// What to show in place of an empty list: what is missing, why it matters, and the next step.
/** @param {string} title @param {Child} text @param {...Child} actions */
export const emptyState = (title, text, ...actions) =>
  el('div', { class: 'empty' },
    title && el('strong', {}, title), el('p', {}, text), el('div', { class: 'row' }, actions));

// A list of properties. Each of `entries` is [label, value]. Entries without a value are left out.
/** @param {Fact[]} entries */
export function facts(entries) {
  return el('dl', { class: 'facts' }, entries.filter((entry) => entry && flatten(entry[1]).length)
    .map(([label, value]) => el('div', {}, el('dt', {}, label), el('dd', {}, value))));
}

// A highlighted message. `kind` is `good`, `warn`, `bad` or `info`.
/** @param {string} kind @param {...Child} content */
export const callout = (kind, ...content) =>
  el('div', { class: `callout ${kind}` }, icon(kind), el('div', {}, content));

// Shows a message of the API, in which backticks mark names and commands.
/** @param {string} text */
export const richText = (text) => text.replace(/^[a-z](?=[a-z]*[ ,])/, (first) => first.toUpperCase())
  .split('`').map((part, at) => (at % 2 ? el('code', {}, part) : part));

// Briefly confirms that an action succeeded.
/** @param {string} text */
export const toast = (text) => showToast(el('p', {}, icon('good'), text), TOAST_MS);

// Shows the gateway's warning about an action that succeeded.
/** @param {string} text */
export const warningToast = (text) => showToast(el('p', {}, icon('warn'), el('span', {}, richText(text))), WARNING_TOAST_MS);

/** @param {HTMLElement} message @param {number} durationMs */
function showToast(message, durationMs) {
  document.getElementById('toasts').append(message);
  setTimeout(() => message.remove(), durationMs);
}

// Saves `text` as a file.
/** @param {string} name @param {string} text */
export function download(name, text, type = 'text/plain') {
  const url = URL.createObjectURL(new Blob([text], { type }));
  el('a', { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), TOAST_MS);
}
