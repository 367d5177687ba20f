// DOM helpers and shared components. Data from the gateway is always inserted as text, never as markup.

import { t, translate } from './i18n.js';

/** @typedef {HTMLElement & Pick<Text, 'data'> & Record<string, unknown>} Patchable */

/** @type {[seconds: number, unit: string][]} */
const TIME_UNITS = [[86400, 'd'], [3600, 'h'], [60, 'm'], [1, 's']];
const CLOCK_SKEW_MS = 30_000;
// Attributes that the user's interaction sets, and that an update must keep.
const INTERACTION_STATE = ['aria-disabled', 'aria-expanded', 'open', 'title'];

// Sets attributes and appends children. Properties that start with `on` are event handlers.
/** @template {Element} E @param {E} node @param {Attributes<never>} properties @param {Child[]} children */
function build(node, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith('on')) (node.handlers ??= {})[name] = value;
    else if (value === true) node.setAttribute(name, '');
    else if (value !== false && value !== undefined) node.setAttribute(name, /** @type {string} */ (value));
  }
  Object.assign(node, node.handlers);
  node.append(...flatten(children));
  return node;
}

// Flattens nested children, and drops empty ones such as the `false` from `condition && child`.
/** @param {...unknown} children */
export const flatten = (...children) =>
  /** @type {(Node | string)[]} */ (children.flat(Infinity).filter((child) => child || child === 0));

// Creates an element, as in el('a', { href: '#' }, 'text').
/** @type {CreateElement<HTMLElementTagNameMap>} */
export const el = (tag, properties = {}, ...children) => build(document.createElement(tag), properties, children);

// Like `el`, for SVG elements.
/** @type {CreateElement<SVGElementTagNameMap>} */
export const svg = (tag, properties = {}, ...children) =>
  build(document.createElementNS('http://www.w3.org/2000/svg', tag), properties, children);

// Each of `columns` is [title, function from a row to its cell, class]. The class is `number`, `actions` or `wide`.
// Each row needs a unique ID or name. `empty` is the text or element to show if there are no rows.
// On a phone, each row becomes a card with the first cell as its heading.
/**
 * @template {{trace_id?: string, id?: string | number, agent_id?: string, name?: string}} Row
 * @param {string} caption
 * @param {(Column<NoInfer<Row>> | Falsy)[]} columns
 * @param {Row[]} rows
 * @param {Child} [empty]
 */
export function table(caption, columns, rows, empty) {
  if (!rows.length) return empty instanceof Node ? empty : el('p', { class: 'empty' }, empty);
  const shown = columns.filter(Boolean);
  const head = shown.map(([title, , kind]) => el('th', { scope: 'col', class: kind }, el('span', {}, title)));
  /** @param {Row} row */
  const renderRow = (row) => el('tr', { 'data-key': row.trace_id ?? row.id ?? row.agent_id ?? row.name },
    shown.map(([title, cell, kind]) => el('td', { class: kind, 'data-label': title }, el('div', {}, cell(row)))));
  const body = el('tbody', {}, rows.map(renderRow));
  const element = el('table', { 'aria-label': caption }, el('thead', {}, el('tr', {}, head)), body);
  return el('div', { class: 'table', tabindex: 0, role: 'group', 'aria-label': caption }, element);
}

/** @type {Record<string, string[]>} */
const BADGE_KINDS = {
  good: ['Healthy', 'Active', 'open', 'ok'],
  warn: ['At risk', 'Degraded', 'Draining', 'Awaiting approval'],
  neutral: ['closed', 'Disabled', 'Paused', 'Locked', 'Awaiting setup', 'Revoked'],
};

// Returns the color of a state such as "At risk": `good`, `warn`, `bad` or `neutral`.
/** @param {string} state */
export const stateKind = (state) => Object.keys(BADGE_KINDS).find((name) => BADGE_KINDS[name].includes(state)) ?? 'bad';

// A badge in the color `kind`: `good`, `warn`, `bad`, `info` or `neutral`.
/** @param {string} kind @param {string} text */
export const colorBadge = (kind, text) => el('span', { class: `badge ${kind}` }, text);

// A badge whose color follows from `state`.
/** @param {string} state @param {string} [label] */
export const badge = (state, label = state) => colorBadge(stateKind(state), translate(label));

// Turns an enum value of the API into text: `at_risk` becomes "At risk".
/** @param {string} code */
export const sentenceCase = (code) => code.replaceAll('_', ' ').replace(/^./, (first) => first.toUpperCase());

// Names the state of a group or an agent.
/** @param {string} state */
export const stateLabel = (state) => (state === 'no_response' ? 'Offline' : sentenceCase(state));

// A badge for an enum value of the API.
/** @param {string} state */
export const stateBadge = (state) => badge(stateLabel(state));

// The color of a severity. The API alone decides how severe something is.
/** @param {Api.Severity} severity */
export const severityKind = (severity) => ({ critical: 'bad', warning: 'warn', info: 'info' })[severity];

// The color of a group's or a resource's state.
/** @param {{state: Api.ServiceState, severity: Api.Severity}} subject */
export const serviceKind = ({ state, severity }) => (state === 'healthy' ? 'good' : severityKind(severity));

// A badge for a group's or a resource's state.
/** @param {{state: Api.ServiceState, severity: Api.Severity}} subject */
export const serviceBadge = (subject) => colorBadge(serviceKind(subject), translate(stateLabel(subject.state)));

// Formats a duration of the API, such as "0.001500s".
/** @param {string | undefined} duration */
export const formatMillis = (duration) => (duration ? `${(parseFloat(duration) * 1000).toFixed(1)} ms` : '');

// Shows "5m ago" or "in 3d". `time` is an RFC 3339 timestamp, or Unix milliseconds.
/** @param {string | number | undefined} time */
export function relativeTime(time) {
  if (!time) return '';
  const ms = new Date(time).getTime();
  // The gateway's clock may be slightly ahead of the browser's.
  const isFuture = ms - Date.now() > CLOCK_SKEW_MS;
  const seconds = Math.max(0, Math.round((isFuture ? ms - Date.now() : Date.now() - ms) / 1000));
  const [size, unit] = TIME_UNITS.find(([length]) => seconds >= length) ?? TIME_UNITS[TIME_UNITS.length - 1];
  const span = `${Math.floor(seconds / size)}${translate(unit)}`;
  return el('time', { datetime: new Date(ms).toISOString() }, isFuture ? t`in ${span}` : t`${span} ago`);
}

// Locale formatting is slow, so the tooltip is computed on hover.
document.addEventListener('pointerover', ({ target }) => {
  if (target instanceof HTMLTimeElement) target.title = new Date(target.dateTime).toLocaleString();
});

// Formats a number of bytes in decimal units.
/** @param {number} count */
export function formatBytes(count) {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  const step = count >= 1 ? Math.min(Math.floor(Math.log10(count) / 3), units.length - 1) : 0;
  return `${(count / 1000 ** step).toFixed(step ? 1 : 0)} ${units[step]}`;
}

// Sets the title of the browser tab.
/** @param {string} text */
export function setTitle(text) {
  document.title = `${text} · Warren`;
}

// Shows an error in the banner above the page. An empty text hides the banner.
/** @param {string} text */
export function showNotice(text) {
  const container = document.getElementById('notice');
  container.textContent = text;
  container.hidden = !text;
}

// Runs `action`, which may be async, and shows any error in the banner.
/** @param {Action} action */
export async function runAction(action) {
  showNotice('');
  try {
    await action();
  } catch (error) {
    showNotice(/** @type {Error} */ (error).message);
  }
}

/**
 * A button that is disabled while `onClick` runs and shows any error. `kind` is `quiet`, `primary` or `danger`.
 * `subject` names its object for screen readers.
 * @param {string} label
 * @param {Action} onClick
 * @param {{kind?: string, subject?: string}} [options]
 */
export function actionButton(label, onClick, { kind = 'quiet', subject } = {}) {
  /** @param {EventOn<HTMLElement>} event */
  const onclick = async ({ currentTarget: button }) => {
    // Unlike `disabled`, this keeps the focus, so that a dialog can return it to the button.
    if (button.ariaDisabled) return;
    button.ariaDisabled = 'true';
    await runAction(onClick);
    button.ariaDisabled = null;
  };
  return el('button', { type: 'button', class: kind, 'aria-label': subject && `${label} ${subject}`, onclick }, label);
}

// Next and Previous buttons for a list whose responses have a `next_page_token`.
/** @param {Action} refresh */
export function pager(refresh) {
  // The token of each page up to the current one.
  let pageTokens = [''];
  /** @param {string[]} tokens */
  const navigate = (tokens) => {
    pageTokens = tokens;
    return refresh();
  };
  /** @param {string} label @param {string[]} tokens */
  const pageButton = (label, tokens) => {
    const button = actionButton(label, () => navigate(tokens));
    // Without a key, patching could turn one button into the other just as the user clicks it.
    button.dataset.key = label;
    return button;
  };
  /** @param {string | false | undefined} next */
  const buttons = (next) => (next || pageTokens.length > 1) && el('div', { class: 'row end' },
    pageTokens.length > 1 && pageButton(t`Previous`, pageTokens.slice(0, -1)),
    next && pageButton(t`Next`, [...pageTokens, next]));
  return { token: () => pageTokens.at(-1), first: () => navigate(['']), buttons };
}

// Updates the children of `container` to match `nodes`. Only differences are applied, which preserves focus and
// selection. Rows are matched by `data-key`.
/** @param {Element} container @param {Patchable[]} nodes */
export function patchChildren(container, nodes) {
  const withKey = /** @type {Patchable[]} */ ([...container.childNodes]).filter((node) => node.dataset?.key);
  const keyed = new Map(withKey.map((node) => [node.dataset.key, node]));
  // Remove obsolete rows first, because moving a node would make it lose focus.
  const newKeys = new Set(nodes.map((node) => node.dataset?.key));
  keyed.forEach((node, key) => newKeys.has(key) || node.remove());
  let cursor = container.firstChild;
  for (const updated of nodes) {
    const key = updated.dataset?.key;
    const existing = key ? keyed.get(key) : /** @type {Patchable | null} */ (cursor);
    keyed.delete(key);
    if (!existing || existing.nodeName !== updated.nodeName || existing.dataset?.key !== key) {
      container.insertBefore(updated, cursor);
      continue;
    }
    if (existing === cursor) cursor = cursor.nextSibling;
    else container.insertBefore(existing, cursor);
    patchNode(existing, updated);
  }
  while (cursor) {
    const next = cursor.nextSibling;
    cursor.remove();
    cursor = next;
  }
}

/** @param {Patchable} existing @param {Patchable} updated */
function patchNode(existing, updated) {
  if (updated.nodeType === Node.TEXT_NODE) {
    if (existing.data !== updated.data) existing.data = updated.data;
    return;
  }
  for (const { name, value } of updated.attributes) {
    if (existing.getAttribute(name) !== value) existing.setAttribute(name, value);
  }
  for (const { name } of [...existing.attributes]) {
    if (!INTERACTION_STATE.includes(name) && !updated.hasAttribute(name)) existing.removeAttribute(name);
  }
  for (const name of Object.keys({ ...existing.handlers, ...updated.handlers })) existing[name] = updated[name];
  existing.handlers = updated.handlers;
  patchChildren(existing, /** @type {Patchable[]} */ ([...updated.childNodes]));
}

// Returns an element whose `refresh` method loads data and renders it.
/** @template T @param {(read?: Read) => Promise<T>} load @param {(data: T) => Child} render */
export function refreshableView(load, render) {
  const container = /** @type {View} */ (el('div', { class: 'parts', 'aria-busy': 'true' }));
  let latestRequest = 0;
  let failed = false;
  // `refresh` is also used as a callback, so it ignores its arguments.
  container.refresh = () => container.refreshWith();
  container.refreshWith = async (argument) => {
    latestRequest += 1;
    const requestId = latestRequest;
    /** @type {{data: T, error?: undefined} | {error: Failure}} */
    const outcome = await load(argument).then((data) => ({ data }), (error) => ({ error }));
    // Skip the update if a newer request has started or the user has left the page.
    if (requestId !== latestRequest || !container.isConnected) return;
    if (outcome.error) showNotice(outcome.error.message);
    else {
      if (failed) showNotice('');
      patchChildren(container, /** @type {Patchable[]} */ (flatten(render(outcome.data))));
    }
    failed = Boolean(outcome.error);
    // Stop polling after a 403, because each denied request adds an audit log entry.
    container.isForbidden = outcome.error?.status === 403;
    container.removeAttribute('aria-busy');
  };
  return container;
}

// A `refreshableView` that refreshes itself while it is on the page and the tab is visible.
/** @template T @param {() => Promise<T>} load @param {(data: T) => Child} render */
export function polledView(load, render, intervalMs = 2000) {
  const container = refreshableView(load, render);
  const poll = async () => {
    if (!document.hidden) await container.refresh();
    // The first poll runs before the element is attached, so check `isConnected` only afterward.
    setTimeout(() => container.isConnected && poll(), intervalMs);
  };
  poll();
  return container;
}
