// A customer's availability, computed from the state changes of its groups.

import { get } from '../api.js';
import { el, polledView, sentenceCase, table } from '../dom.js';
import { card } from '../ui/layout.js';
import { href } from '../router.js';
import { t } from '../i18n.js';

// The gateway keeps events for this long.
const DAYS = 7;
const DAY_MS = 86_400_000;
const MAX_EVENTS = 1000;
const MAX_OUTAGES = 10;
const POLL_INTERVAL_MS = 15_000;
// As in the recording rule `warren:group_available`, the time in these states does not count.
const UNCOUNTED_STATES = ['awaiting_setup', 'unknown', 'paused', 'locked', 'disabled', 'deleted'];

/** @typedef {{state: string, severity: string, message: string, start: number, end: number}} Period */
/** @typedef {{id: string, name: string, periods: Period[]}} GroupHistory */

// Returns a view of the availability of each group of `customer`, and of its latest outages.
/** @param {string} customer */
export const availabilityView = (customer) => polledView(() => load(customer), render, POLL_INTERVAL_MS);

/** @param {string} customer */
async function load(customer) {
  const parameters = { customer, type: 'warren.group.state_changed', newest_first: true, page_size: MAX_EVENTS };
  const [{ groups }, { events, next_page_token: hasMore }] =
    await Promise.all([get('groups', { customer }), get('lifecycle-events', parameters)]);

  // Without the older events, nothing is known about the time before the oldest one.
  const now = Date.now();
  const since = hasMore ? Date.parse(/** @type {string} */ (events.at(-1)?.time)) : now - DAYS * DAY_MS;
  const histories = groups.map((group) => ({
    id: group.id,
    name: group.name,
    periods: periodsOf(group, events.filter(({ subject }) => subject === group.id), since, now),
  }));
  return { histories, since, isPartial: Boolean(hasMore) };
}

// Splits the time from `since` to `now` into periods with one state each. Both lists have the newest first.
/** @param {Api.Group} group @param {Api.LifecycleEvent[]} events @param {number} since @param {number} now */
function periodsOf(group, events, since, now) {
  const first = Math.max(since, Date.parse(/** @type {string} */ (group.create_time)));
  /** @type {Period[]} */
  const periods = [];
  let end = now;
  /** @type {Omit<Period, 'start' | 'end'>} */
  let earlier = group;
  for (const { time, data } of events) {
    const change = /** @type {Api.LifecycleEventData} */ (data);
    const start = Math.min(end, Math.max(first, Date.parse(/** @type {string} */ (time))));
    periods.push({ ...change, start, end });
    end = start;
    earlier = { state: change.previous_state, severity: change.previous_severity, message: '' };
  }
  periods.push({ ...earlier, start: first, end });
  return periods.filter(({ start, end: until }) => until > start);
}

// As for alerts, a group is unavailable while its state is critical.
/** @param {Period} period */
const isOutage = ({ severity }) => severity === 'critical';

/** @param {Period[]} periods */
const totalMs = (periods) => periods.reduce((sum, { start, end }) => sum + end - start, 0);

/** @param {Period[]} periods */
function availability(periods) {
  const counted = totalMs(periods.filter(({ state }) => !UNCOUNTED_STATES.includes(state)));
  if (!counted) return t`Not in service yet`;
  // Rounding up would show 100% after a short outage.
  return `${Math.floor(10_000 * (1 - totalMs(periods.filter(isOutage)) / counted)) / 100}%`;
}

/** @param {number} ms */
function formatDuration(ms) {
  const minutes = Math.floor(ms / 60_000);
  if (minutes < 1) return t`${Math.ceil(ms / 1000)} s`;
  return minutes < 60 ? t`${minutes} min` : t`${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

/** @param {{histories: GroupHistory[], since: number, isPartial: boolean}} data */
function render({ histories, since, isPartial }) {
  if (!histories.length) return [];

  const outages = histories.flatMap(({ id, name, periods }) => periods.filter(isOutage)
    .map((period) => ({ ...period, name, id: `${id}/${period.start}`, isOngoing: period === periods[0] })));
  outages.sort((one, other) => other.start - one.start);

  const range = isPartial ? t`Since ${new Date(since).toLocaleString()}.` : t`In the last ${DAYS} days.`;
  const description = `${range} ${t`Time in which a group was locked, paused or not set up does not count.`}`;
  return card({ title: t`Availability`, description },
    table(t`Availability`, [
      [t`Group`, ({ id, name }) => el('a', { href: href('groups', id) }, name)],
      [t`Available`, ({ periods }) => availability(periods), 'number'],
      [t`Downtime`, ({ periods }) => formatDuration(totalMs(periods.filter(isOutage))), 'number'],
    ], histories),
    outages.length > 0 && table(t`Latest outages`, [
      [t`Outage`, ({ start }) => new Date(start).toLocaleString()],
      [t`Group`, ({ name }) => name],
      [t`Cause`, ({ message, state }) => message || sentenceCase(state), 'wide'],
      [t`Duration`, ({ start, end, isOngoing }) =>
        (isOngoing ? t`${formatDuration(end - start)} so far` : formatDuration(end - start)), 'number'],
    ], outages.slice(0, MAX_OUTAGES)));
}
