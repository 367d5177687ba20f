// What pages are made of. Texts from the gateway only ever become text, never markup.

import { t, translated } from './words.js';

// make('a', { href: '#' }, 'text', …): properties that begin with `on` are handlers.
export function make(tag, properties = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith('on')) node.addEventListener(name.slice(2), value);
    else if (value === true) node.setAttribute(name, '');
    else if (value !== false && value !== undefined) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter((child) => child !== undefined && child !== ''));
  return node;
}

// `columns` are [title, cell of a row, class]. Each row has an id of its own, or a name.
export function table(caption, columns, rows, empty) {
  if (!rows.length) return make('p', { class: 'soft' }, empty);
  const head = columns.map(([title, , kind]) => make('th', { scope: 'col', class: kind }, title));
  const line = (row) => make('tr', { 'data-key': row.trace_id ?? row.id ?? row.agent_id ?? row.name }, columns.map(([, cell, kind]) => make('td', { class: kind }, cell(row))));
  const body = make('tbody', {}, rows.map(line));
  const whole = make('table', { 'aria-label': caption }, make('thead', {}, make('tr', {}, head)), body);
  return make('div', { class: 'table', tabindex: 0, role: 'region', 'aria-label': caption }, whole);
}

const KINDS = {
  good: ['Healthy', 'Active', 'open', 'closed', 'ok'],
  warn: ['At risk', 'Degraded', 'Draining', 'Disabled', 'Awaiting setup', 'Awaiting approval'],
};

export function badge(state, label = state) {
  const kind = Object.keys(KINDS).find((name) => KINDS[name].includes(state)) ?? 'bad';
  return make('span', { class: `badge ${kind}` }, translated(label));
}

// A badge for an enum value of the API: `at_risk` is shown as "At risk".
export const stateBadge = (state) => badge(state.replaceAll('_', ' ').replace(/^./, (first) => first.toUpperCase()));

// Formats a duration of the API, such as "0.001500s".
export const milliseconds = (duration) => (duration ? `${(parseFloat(duration) * 1000).toFixed(1)} ms` : '');

// `time` is an RFC 3339 timestamp, or Unix milliseconds.
export function ago(time) {
  if (!time) return '';
  const ms = new Date(time).getTime();
  const seconds = Math.max(0, Math.round((Date.now() - ms) / 1000));
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'm'], [1, 's']].find(([length]) => seconds >= length) ?? [1, 's'];
  return make('time', { datetime: new Date(ms).toISOString() }, t`${Math.floor(seconds / size)}${translated(unit)} ago`);
}

// A time in the reader's own format is slow to make, so it waits for the pointer.
document.addEventListener('pointerover', ({ target }) => {
  if (target.nodeName === 'TIME') target.title = new Date(target.dateTime).toLocaleString();
});

export function bytes(count) {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  const step = count ? Math.min(Math.floor(Math.log10(count) / 3), units.length - 1) : 0;
  return `${(count / 1000 ** step).toFixed(step ? 1 : 0)} ${units[step]}`;
}

export function setTitle(text) {
  document.title = `${text} · Warren`;
}

export function notice(text) {
  const place = document.getElementById('notice');
  place.textContent = text;
  place.hidden = !text;
}

// Does something on a click, once at a time, and says what went wrong. `about` names what it is done to, for who does not see
// the row.
export function action(label, work, { kind = 'quiet', about } = {}) {
  const name = about && `${label} ${about}`;
  const button = make('button', { type: 'button', class: kind, 'aria-label': name }, label);
  button.work = work;
  button.addEventListener('click', async () => {
    button.disabled = true;
    notice('');
    await button.work().catch((problem) => notice(problem.message));
    button.disabled = false;
  });
  return button;
}

// Leafs through a list whose answers have a `next_page_token`.
export function pager(refresh) {
  // With what each page up to this one begins.
  let pages = [''];
  const go = (to) => {
    pages = to;
    return refresh();
  };
  const leaf = (label, to) => {
    const button = action(label, () => go(to));
    // Without a key, one button would become the other under somebody's pointer.
    button.dataset.key = label;
    return button;
  };
  const buttons = (next) => (next || pages.length > 1) && make('div', { class: 'row' },
    next ? leaf(t`Next`, [...pages, next]) : undefined,
    pages.length > 1 ? leaf(t`Previous`, pages.slice(0, -1)) : undefined);
  return { after: () => pages.at(-1), first: () => go(['']), buttons };
}

// Makes `place` contain `nodes`, and changes only what differs: whoever reads, selects or presses something there is not disturbed.
// Rows are known by their keys.
function renew(place, nodes) {
  const known = new Map([...place.childNodes].filter((node) => node.dataset?.key).map((node) => [node.dataset.key, node]));
  // First what is gone: to move a node takes the keyboard off it.
  const wanted = new Set(nodes.map((node) => node.dataset?.key));
  known.forEach((node, key) => wanted.has(key) || node.remove());
  let at = place.firstChild;
  for (const fresh of nodes) {
    const key = fresh.dataset?.key;
    const there = key ? known.get(key) : at;
    known.delete(key);
    if (!there || there.nodeName !== fresh.nodeName || there.dataset?.key !== key) {
      place.insertBefore(fresh, at);
      continue;
    }
    if (there === at) at = at.nextSibling;
    else place.insertBefore(there, at);
    become(there, fresh);
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

function become(there, fresh) {
  if (fresh.nodeType === Node.TEXT_NODE) {
    if (there.data !== fresh.data) there.data = fresh.data;
    return;
  }
  for (const { name, value } of fresh.attributes) if (there.getAttribute(name) !== value) there.setAttribute(name, value);
  for (const { name } of [...there.attributes]) if (!['disabled', 'title'].includes(name) && !fresh.hasAttribute(name)) there.removeAttribute(name);
  if (fresh.work) there.work = fresh.work;
  renew(there, [...fresh.childNodes]);
}

// A part of the page, which its `refresh` brings up to date.
export function part(load, show) {
  const place = make('div', { 'aria-busy': 'true' });
  let newest = 0;
  let failed = false;
  place.refresh = async () => {
    newest += 1;
    const own = newest;
    const outcome = await load().then((data) => ({ data }), (problem) => ({ problem }));
    // Another answer came first, or somebody has gone to another page.
    if (own !== newest || !place.isConnected) return;
    if (outcome.problem) notice(outcome.problem.message);
    else {
      if (failed) notice('');
      renew(place, [show(outcome.data)].flat());
    }
    failed = Boolean(outcome.problem);
    // Asking on would only fill the audit.
    place.isRefused = outcome.problem?.status === 403;
    place.removeAttribute('aria-busy');
  };
  return place;
}

// A part that asks again and again, while it is on the page and somebody can see it.
export function polled(load, show, every = 2000) {
  const place = part(load, show);
  const turn = async () => {
    if (!document.hidden) await place.refresh();
    // The first turn comes before the page has it.
    setTimeout(() => place.isConnected && turn(), every);
  };
  turn();
  return place;
}
