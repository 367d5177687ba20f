// A bar chart of sessions and errors over time, and the total of each kind of error.

import { el, svg } from '../dom.js';
import { card } from '../ui/layout.js';
import { formatSessions } from '../ui/rates.js';
import { isFailure, outcomeLabel } from '../tables.js';
import { t } from '../i18n.js';

/** @typedef {{time: number, total: number, failed: number}} Bar */

const MAX_BARS = 100;
const INTERVALS_S = [1, 10, 60, 300, 900, 3600, 7200, 6 * 3600, 12 * 3600, 86400, 7 * 86400, 30 * 86400];
const HOUR_MS = 3_600_000;
const MIN_BAR_PERCENT = 3;
/** @type {[unit: string, ms: number][]} */
const UNITS = [['day', 24 * HOUR_MS], ['hour', HOUR_MS], ['minute', 60_000], ['second', 1000]];

// Returns the period to chart for a filter's time bounds, in milliseconds. Without a start, it is one hour.
/** @param {{since_time?: string, until_time?: string}} bounds */
export function chartPeriod({ since_time: since, until_time: until }) {
  const end = until ? Date.parse(until) : Date.now();
  const start = since ? Date.parse(since) : end - HOUR_MS;
  const longest = INTERVALS_S[INTERVALS_S.length - 1];
  const step = (INTERVALS_S.find((seconds) => (end - start) / 1000 / seconds < MAX_BARS) ?? longest) * 1000;
  const last = Math.floor((end - 1) / step);
  const first = Math.min(Math.max(Math.floor(start / step), last - MAX_BARS), last);
  return { start: first * step, step, length: last - first + 1, isLastHour: !since && !until };
}

// Shows the API's `counts` for a `chartPeriod`. Selecting a bar or an error passes new filters to `applyFilters`.
/**
 * @param {Api.SessionCount[]} counts
 * @param {ReturnType<typeof chartPeriod>} period
 * @param {(changes: QueryParams) => void} applyFilters
 */
export function sessionChart(counts, period, applyFilters) {
  const { start, step, length } = period;
  const bars = Array.from({ length }, (_, at) => ({ time: start + at * step, total: 0, failed: 0 }));
  /** @type {Map<string, number>} */
  const errors = new Map();
  for (const { start_time: time, outcome, count } of counts) {
    const bar = bars[(Date.parse(/** @type {string} */ (time)) - start) / step];
    if (!bar) continue;
    bar.total += count;
    if (!isFailure(outcome)) continue;
    bar.failed += count;
    errors.set(outcome, (errors.get(outcome) ?? 0) + count);
  }
  /** @param {'total' | 'failed'} name */
  const sum = (name) => bars.reduce((total, bar) => total + bar[name], 0).toLocaleString();
  const description = t`${sum('total')} started, ${sum('failed')} failed`;
  /** @param {[string, number]} error */
  const errorButton = ([outcome, count]) => el('button', {
    type: 'button', class: 'quiet', 'data-key': outcome, onclick: () => applyFilters({ view: 'failed', outcome }),
  }, outcomeLabel(outcome), el('span', { class: 'badge bad' }, count.toLocaleString()));
  const title = period.isLastHour ? t`Sessions and errors in the last hour` : t`Sessions and errors over time`;
  return card({ title, description },
    plot(bars, step, description, applyFilters),
    errors.size > 0 && el('div', { class: 'row session-errors', role: 'group', 'aria-label': t`Errors` },
      [...errors].sort(([, a], [, b]) => b - a).map(errorButton)));
}

/** @param {number} ms */
function formatInterval(ms) {
  const [unit, size] = /** @type {[string, number]} */ (UNITS.find(([, length]) => ms >= length));
  return (ms / size).toLocaleString(document.documentElement.lang, { style: 'unit', unit, unitDisplay: 'long' });
}

/**
 * @param {Bar[]} bars
 * @param {number} step
 * @param {string} description
 * @param {(changes: QueryParams) => void} applyFilters
 */
function plot(bars, step, description, applyFilters) {
  const peak = Math.max(...bars.map(({ total }) => total));
  const isLong = bars.length * step > 12 * HOUR_MS;
  const format = new Intl.DateTimeFormat(undefined, {
    timeStyle: step < 60_000 ? 'medium' : 'short', dateStyle: isLong ? 'medium' : undefined,
  });
  /** @param {number} at @param {number} count @param {string} kind */
  const rect = (at, count, kind) => {
    const height = Math.max((count / peak) * 100, MIN_BAR_PERCENT);
    return count > 0 && svg('rect', { x: at + 0.12, y: 100 - height, width: 0.76, height, class: kind });
  };
  /** @param {number} ms */
  const iso = (ms) => new Date(ms).toISOString();
  /** @param {Bar} bar @param {number} at */
  const column = ({ time, total, failed }, at) => total > 0 && svg('g', {
    onclick: () => applyFilters({ view: 'history', since: iso(time), until: iso(time + step) }),
  }, svg('title', {}, t`${format.format(time)}: ${total} started, ${failed} failed`),
  svg('rect', { x: at, y: 0, width: 1, height: 100, class: 'slot' }), rect(at, total, 'all'), rect(at, failed, 'bad'));
  const ticks = [0, bars.length / 2, bars.length].map((at) => format.format(bars[0].time + at * step));
  const viewBox = `0 0 ${bars.length} 100`;
  return el('figure', { class: 'session-chart' },
    el('small', {}, t`Peak: ${formatSessions(peak)} in ${formatInterval(step)}`),
    svg('svg', { viewBox, preserveAspectRatio: 'none', role: 'img', 'aria-label': description }, bars.map(column)),
    el('div', {}, ticks.map((tick) => el('small', {}, tick))));
}
