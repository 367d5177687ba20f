// What the pages for tokens and signing secrets share: lifetimes, expiration, and showing a value once.

import { copyableText } from '../ui/dialog.js';
import { colorBadge, el, relativeTime } from '../dom.js';
import { callout } from '../ui/layout.js';
import { t } from '../i18n.js';

const HOUR_S = 3600;
const DAY_S = 24 * HOUR_S;

// Returns the options of a select for durations of the API, up to `maxDays`.
export function durationOptions(maxDays = Infinity) {
  /** @type {[seconds: number, label: string][]} */
  const durations = [
    [HOUR_S, t`1 hour`],
    [DAY_S, t`24 hours`],
    [7 * DAY_S, t`7 days`],
    [30 * DAY_S, t`30 days`],
    [90 * DAY_S, t`90 days`],
    [365 * DAY_S, t`1 year`],
  ];
  return durations.filter(([seconds]) => seconds <= maxDays * DAY_S).map(([seconds, label]) => [`${seconds}s`, label]);
}

// Returns the duration of the API for a number of days.
/** @param {number} count */
export const days = (count) => `${count * DAY_S}s`;

// Shows when a token expires, or that it has expired. `time` is absent if it never does.
/** @param {string | undefined} time */
export function expiration(time) {
  if (!time) return t`Never`;
  if (new Date(time) > new Date()) return relativeTime(time);
  return el('div', { class: 'row' }, colorBadge('bad', t`Expired`), el('span', { class: 'soft' }, relativeTime(time)));
}

// Shows when an object was created, and by whom.
/** @param {Api.Caller | Api.Token | Api.User | Api.Webhook} object */
export const creation = ({ create_time: time, created_by: user }) =>
  [relativeTime(time), user && el('div', { class: 'soft' }, t`by ${user}`)];

// Shows a secret that the gateway cannot return again. `instruction` says what to copy.
/** @param {string} instruction @param {string} secret */
export const shownOnce = (instruction, secret) => [
  callout('warn', instruction, ' ', t`It will not be shown again.`),
  el('div', { 'data-secret': true }, copyableText(secret)),
];

// Calls `request` with the name of a user or caller, so that the audit log records the name. A customer and a group
// with the same name can make it ambiguous, and only then is the ID used.
/** @template T @param {{name: string, id: string}} object @param {(reference: string) => Promise<T>} request */
export const byName = ({ name, id }, request) =>
  request(name).catch((error) => (error.reason?.startsWith('ambiguous') ? request(id) : Promise.reject(error)));
