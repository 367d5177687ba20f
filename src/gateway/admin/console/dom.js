// DOM helpers and shared components. Data from the gateway is always inserted as text, never as markup.

import { t, translate } from './i18n.js';

// Creates an element, as in el('a', { href: '#' }, 'text'). Properties that start with `on` are event handlers.
export function el(tag, properties = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith('on')) node.addEventListener(name.slice(2), value);
    else if (value === true) node.setAttribute(name, '');
    else if (value !== false && value !== undefined) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter((child) => child !== undefined && child !== ''));
  return node;
}

// Each of `columns` is [title, function from a row to its cell, class]. Each row needs a unique ID or name.
export function table(caption, columns, rows, empty) {
  if (!rows.length) return el('p', { class: 'soft' }, empty);
  const head = columns.map(([title, , kind]) => el('th', { scope: 'col', class: kind }, title));
  const renderRow = (row) => el('tr', { 'data-key': row.trace_id ?? row.id ?? row.agent_id ?? row.name }, columns.map(([, cell, kind]) => el('td', { class: kind }, cell(row))));
  const body = el('tbody', {}, rows.map(renderRow));
  const element = el('table', { 'aria-label': caption }, el('thead', {}, el('tr', {}, head)), body);
  return el('div', { class: 'table', tabindex: 0, role: 'region', 'aria-label': caption }, element);
}

const BADGE_KINDS = {
  good: ['Healthy', 'Active', 'open', 'closed', 'ok'],
  warn: ['At risk', 'Degraded', 'Draining', 'Disabled', 'Awaiting setup', 'Awaiting approval'],
};

export function badge(state, label = state) {
  const kind = Object.keys(BADGE_KINDS).find((name) => BADGE_KINDS[name].includes(state)) ?? 'bad';
  return el('span', { class: `badge ${kind}` }, translate(label));
}

// A badge for an enum value of the API: `at_risk` is shown as "At risk".
export const stateBadge = (state) => badge(state.replaceAll('_', ' ').replace(/^./, (first) => first.toUpperCase()));

// Formats a duration of the API, such as "0.001500s".
export const formatMillis = (duration) => (duration ? `${(parseFloat(duration) * 1000).toFixed(1)} ms` : '');

// `time` is an RFC 3339 timestamp, or Unix milliseconds.
export function relativeTime(time) {
  if (!time) return '';
  const ms = new Date(time).getTime();
  const seconds = Math.max(0, Math.round((Date.now() - ms) / 1000));
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'm'], [1, 's']].find(([length]) => seconds >= length) ?? [1, 's'];
  return el('time', { datetime: new Date(ms).toISOString() }, t`${Math.floor(seconds / size)}${translate(unit)} ago`);
}

// Locale formatting is slow, so the tooltip is computed on hover.
document.addEventListener('pointerover', ({ target }) => {
  if (target.nodeName === 'TIME') target.title = new Date(target.dateTime).toLocaleString();
});

export function formatBytes(count) {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  const step = count ? Math.min(Math.floor(Math.log10(count) / 3), units.length - 1) : 0;
  return `${(count / 1000 ** step).toFixed(step ? 1 : 0)} ${units[step]}`;
}

export function setTitle(text) {
  document.title = `${text} · Warren`;
}

export function showNotice(text) {
  const container = document.getElementById('notice');
  container.textContent = text;
  container.hidden = !text;
}

// A button that is disabled while `onClick` runs and shows any error. `subject` names its object for screen readers.
export function actionButton(label, onClick, { kind = 'quiet', subject } = {}) {
  const name = subject && `${label} ${subject}`;
  const button = el('button', { type: 'button', class: kind, 'aria-label': name }, label);
  button.onClick = onClick;
  button.addEventListener('click', async () => {
    button.disabled = true;
    showNotice('');
    await button.onClick().catch((error) => showNotice(error.message));
    button.disabled = false;
  });
  return button;
}

// Next and Previous buttons for a list whose responses have a `next_page_token`.
export function pager(refresh) {
  // The token of each page up to the current one.
  let pageTokens = [''];
  const navigate = (tokens) => {
    pageTokens = tokens;
    return refresh();
  };
  const pageButton = (label, tokens) => {
    const button = actionButton(label, () => navigate(tokens));
    // Without a key, patching could turn one button into the other just as the user clicks it.
    button.dataset.key = label;
    return button;
  };
  const buttons = (next) => (next || pageTokens.length > 1) && el('div', { class: 'row' },
    next ? pageButton(t`Next`, [...pageTokens, next]) : undefined,
    pageTokens.length > 1 ? pageButton(t`Previous`, pageTokens.slice(0, -1)) : undefined);
  return { token: () => pageTokens.at(-1), first: () => navigate(['']), buttons };
}

// Updates the children of `container` to match `nodes`. Only differences are applied, which preserves focus and selection.
// Rows are matched by `data-key`.
function patchChildren(container, nodes) {
  const keyed = new Map([...container.childNodes].filter((node) => node.dataset?.key).map((node) => [node.dataset.key, node]));
  // Remove obsolete rows first, because moving a node would make it lose focus.
  const newKeys = new Set(nodes.map((node) => node.dataset?.key));
  keyed.forEach((node, key) => newKeys.has(key) || node.remove());
  let cursor = container.firstChild;
  for (const updated of nodes) {
    const key = updated.dataset?.key;
    const existing = key ? keyed.get(key) : cursor;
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

function patchNode(existing, updated) {
  if (updated.nodeType === Node.TEXT_NODE) {
    if (existing.data !== updated.data) existing.data = updated.data;
    return;
  }
  for (const { name, value } of updated.attributes) if (existing.getAttribute(name) !== value) existing.setAttribute(name, value);
  for (const { name } of [...existing.attributes]) if (!['disabled', 'title'].includes(name) && !updated.hasAttribute(name)) existing.removeAttribute(name);
  if (updated.onClick) existing.onClick = updated.onClick;
  patchChildren(existing, [...updated.childNodes]);
}

// Returns an element whose `refresh` method loads data and renders it.
export function refreshableView(load, render) {
  const container = el('div', { 'aria-busy': 'true' });
  let latestRequest = 0;
  let failed = false;
  container.refresh = async () => {
    latestRequest += 1;
    const requestId = latestRequest;
    const outcome = await load().then((data) => ({ data }), (error) => ({ error }));
    // Skip the update if a newer request has started or the user has left the page.
    if (requestId !== latestRequest || !container.isConnected) return;
    if (outcome.error) showNotice(outcome.error.message);
    else {
      if (failed) showNotice('');
      patchChildren(container, [render(outcome.data)].flat());
    }
    failed = Boolean(outcome.error);
    // Stop polling after a 403, because each denied request adds an audit log entry.
    container.isForbidden = outcome.error?.status === 403;
    container.removeAttribute('aria-busy');
  };
  return container;
}

// A refreshable view that polls while it is in the document and the tab is visible.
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
