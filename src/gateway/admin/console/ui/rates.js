// Traffic rates: their sums, their formats, and the tiles and time ranges that show them.

import { el, formatBytes, svg } from '../dom.js';
import { query, setQuery } from '../router.js';
import { t } from '../i18n.js';

const RANGES = [['ten_minutes', t`10 min`], ['hour', t`1 hour`], ['day', t`24 hours`]];
/** @type {(keyof Api.TrafficRates)[]} */
const RATE_FIELDS = [
  'sessions', 'opened_per_second', 'failed_per_second', 'to_target_bytes_per_second', 'to_caller_bytes_per_second',
];

// Bytes per second in both directions.
/** @param {Api.TrafficRates} rates */
export const throughput = (rates) => rates.to_target_bytes_per_second + rates.to_caller_bytes_per_second;

// Bytes per second in both directions, for each step of a series.
/** @param {Api.TrafficSeries} series */
export const throughputSeries = (series) =>
  series.to_target_bytes_per_second.map((value, step) => value + series.to_caller_bytes_per_second[step]);

// Adds up the rates of topology edges.
/** @param {{rates: Api.TrafficRates}[]} edges */
export const sumRates = (edges) => /** @type {Api.TrafficRates} */ (
  Object.fromEntries(RATE_FIELDS.map((name) => [name, edges.reduce((sum, { rates }) => sum + rates[name], 0)])));

// Formats bytes per second, with at most three significant digits.
/** @param {number} rate */
export const formatThroughput = (rate) => t`${formatBytes(rate).replace(/(?<=\d{3})\.\d|\.0/, '')}/s`;

// Formats a count or a mean, with decimals only if it is small.
/** @param {number} value */
export const formatNumber = (value) => String(Number(value.toFixed((value < 1 && 2) || (value < 10 && 1) || 0)));

// Formats a number of sessions.
/** @param {number} count */
export const formatSessions = (count) => (count === 1 ? t`1 session` : t`${count} sessions`);

// The time range in the URL.
export const currentRange = () => (RANGES.find(([range]) => range === query().range) ?? RANGES[0])[0];

// Buttons that change the time range. `refresh` must redraw them.
/** @param {Action} refresh */
export function rangeButtons(refresh) {
  /** @param {string[]} option */
  const button = ([range, label]) => el('button', {
    type: 'button',
    'aria-pressed': String(range === currentRange()),
    onclick() {
      setQuery({ range });
      refresh();
    },
  }, label);
  return el('div', { class: 'segments', role: 'group', 'aria-label': t`Time range` }, RANGES.map(button));
}

// A small decorative chart of `values`.
/** @param {number[]} values */
export function sparkline(values, kind = '') {
  const max = Math.max(...values) || 1;
  const points = values.map((value, step) => `${step},${(97 - 92 * value / max).toFixed(1)}`).join(' ');
  const width = Math.max(1, values.length - 1);
  const frame = { viewBox: `0 0 ${width} 100`, preserveAspectRatio: 'none', 'aria-hidden': 'true' };
  return svg('svg', { class: `sparkline ${kind}`, ...frame },
    svg('polygon', { points: `0,100 ${points} ${width},100` }), svg('polyline', { points }));
}

// A headline figure. `footer` is a sparkline or a note.
/** @param {string} label @param {string} value @param {Child} [footer] */
export const stat = (label, value, footer) =>
  el('div', { class: 'stat' }, el('dt', {}, label), el('dd', {}, el('strong', {}, value), footer));

// The tiles for current rates. With `series`, each has a sparkline.
/** @param {Api.TrafficRates} rates @param {Api.TrafficSeries} [series] */
export function rateStats(rates, series) {
  /** @param {keyof Api.TrafficRates} name @param {string} [kind] */
  const trend = (name, kind) => series && sparkline(series[name], kind);
  const hasFailures = series?.failed_per_second.some(Boolean);
  return [
    stat(t`Open sessions`, String(rates.sessions), trend('sessions')),
    stat(t`Connection rate`, t`${formatNumber(rates.opened_per_second)}/s`, trend('opened_per_second')),
    stat(t`Error rate`, t`${formatNumber(rates.failed_per_second)}/s`,
      trend('failed_per_second', hasFailures ? 'bad' : '')),
    stat(t`Throughput`, formatThroughput(throughput(rates)), series && sparkline(throughputSeries(series))),
  ];
}
