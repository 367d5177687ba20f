// A time range filter. The URL holds either a period, as in `since=24h`, or RFC 3339 times in `since` and `until`.

import { field } from './forms.js';
import { query, setQuery } from '../router.js';
import { t } from '../i18n.js';

const MINUTE_MS = 60_000;
/** @type {Record<string, number>} */
const UNIT_MS = { m: MINUTE_MS, h: 60 * MINUTE_MS, d: 24 * 60 * MINUTE_MS };
const PERIOD = /^(\d{1,4})([mhd])$/;

/**
 * Returns the API's `since_time` and `until_time` for a page's query. The start of a period is rounded down to the
 * minute, so that a live view does not change its request on every update.
 * @param {PageQuery} query
 */
export function timeBounds({ since, until }) {
  const [, count, unit] = PERIOD.exec(since ?? '') ?? [];
  const start = unit && new Date(Math.floor(Date.now() / MINUTE_MS) * MINUTE_MS - Number(count) * UNIT_MS[unit]);
  return { since_time: start ? start.toISOString() : since, until_time: until };
}

// Returns the fields for a `filterBar`. `onChange` runs after the URL has changed.
/** @param {Action} onChange */
export function timeRangeFields(onChange) {
  const { since = '', until } = query();
  const periods = [
    ['', t`All time`],
    ['15m', t`Last 15 minutes`],
    ['1h', t`Last hour`],
    ['24h', t`Last 24 hours`],
    ['7d', t`Last 7 days`],
    ['30d', t`Last 30 days`],
  ];
  const isPreset = !until && periods.some(([period]) => period === since);
  const oninput = () => {
    const isCustom = showBounds();
    setQuery(isCustom ? { since: toUtc(from), until: toUtc(to) } : { since: range.input.value, until: '' });
    onChange();
  };
  const options = [...periods, ['custom', t`Custom`]];
  const range = field('range', t`Time range`, '', { options, value: isPreset ? since : 'custom', oninput });
  const { since_time: start, until_time: end } = timeBounds(query());
  const from = field('since', t`From`, '', { type: 'datetime-local', value: toLocal(start), oninput });
  const to = field('until', t`To`, '', { type: 'datetime-local', value: toLocal(end), oninput });
  function showBounds() {
    const isCustom = range.input.value === 'custom';
    for (const bound of [from, to]) bound.hidden = !isCustom;
    return isCustom;
  }
  for (const bound of [from, to]) bound.classList.add('date');
  showBounds();
  return [range, from, to];
}

/** @param {FieldElement} bound */
const toUtc = ({ input }) => new Date(input.value).toJSON() ?? '';

/** @param {string | undefined} time */
function toLocal(time) {
  const date = new Date(time ?? NaN);
  return new Date(date.getTime() - date.getTimezoneOffset() * MINUTE_MS).toJSON()?.slice(0, 'YYYY-MM-DDThh:mm'.length);
}
