// A customer's page: its groups, the most severe first, its availability and its daily usage.

import { encodePath } from '../api.js';
import { availabilityView } from './availability.js';
import { el, formatBytes, stateBadge, table } from '../dom.js';
import { createGroupButton, groupTable } from '../groups/group-table.js';
import { card, emptyState, facts, linkButton, pageHeader } from '../ui/layout.js';
import { liveView } from '../live.js';
import { findLock, lockButton, lockNote } from './lock-actions.js';
import { metadataFacts } from '../ui/metadata.js';
import { unreachableNote } from '../groups/problems.js';
import { sparkline, stat } from '../ui/rates.js';
import { href } from '../router.js';
import { t } from '../i18n.js';

const MAX_GROUPS = 20;
const DAYS = 30;

// Shows the page.
/** @param {string} name */
export function show(name) {
  /** @param {Read} read */
  const load = async (read) => {
    const customer = await read(encodePath('customers', name));
    const [overview, { days }, lock] = await Promise.all([
      read('overview', { customer: name, page_size: MAX_GROUPS }),
      read(encodePath('customers', name, 'usage'), { days: DAYS }),
      findLock(read, 'customer', customer.name),
    ]);
    return { customer, overview, days, lock };
  };
  const crumbs = [[t`Customers`, '#/customers']];

  /** @type {View} */
  const summary = liveView(load, ({ customer, overview, days, lock }) => [
    pageHeader(customer.name, {
      crumbs,
      status: stateBadge(lock ? 'locked' : customer.state),
      description: customer.display_name,
      actions: [
        linkButton(t`View agents`, href('agents', { customer: customer.name })),
        linkButton(t`View resources`, href('resources', { customer: customer.name })),
        lockButton('customer', customer.name, lock, summary.refresh),
      ],
    }),
    lockNote(lock),
    unreachableNote(overview.unreachable),
    usageStats(overview, days),
    groupsCard(customer, overview),
  ], pageHeader(name, { crumbs }));
  const details = liveView(load, ({ customer, days }) => [
    usageCard(days),
    card(t`Details`, facts([[t`ID`, el('code', {}, customer.id)], ...metadataFacts(customer)])),
  ]);
  return [summary, availabilityView(name), details];
}

/** @param {Api.Overview} overview @param {Api.DailyUsage[]} days */
function usageStats({ online_agents: online, agents }, days) {
  /** @param {string} label @param {number[]} values @param {(value: number) => string} format */
  const total = (label, values, format) =>
    stat(label, format(values.reduce((sum, value) => sum + value, 0)), sparkline(values));
  return el('dl', { class: 'stats', 'data-key': 'stats' },
    stat(t`Agents online`, `${online}/${agents}`),
    total(t`Sessions in ${DAYS} days`, days.map((day) => day.sessions), String),
    total(t`Data in ${DAYS} days`, days.map((day) => day.bytes_to_target + day.bytes_to_caller), formatBytes));
}

/** @param {Api.Customer} customer @param {Api.Overview} overview */
function groupsCard({ name }, { groups, total_size: total }) {
  const all = total > groups.length && el('a', { href: href('groups', { customer: name }) }, t`View all ${total}`);
  const empty = emptyState(t`No groups yet`,
    t`Create a group for each of the customer’s sites. Its page then gives you the agent’s install command.`,
    createGroupButton(name));
  return card({ title: t`Groups`, actions: total > 0 && [all, createGroupButton(name, 'quiet')] },
    groupTable(groups, empty, { hasDetails: true }));
}

/** @param {Api.DailyUsage[]} days */
function usageCard(days) {
  const active = days.filter((day) => day.sessions || day.bytes_to_target || day.bytes_to_caller);
  const rows = active.map((day) => ({ ...day, id: day.start_time })).reverse();
  return card(t`Daily usage`, table(t`Daily usage`, [
    [t`Day (UTC)`, (day) => /** @type {string} */ (day.start_time).slice(0, 'YYYY-MM-DD'.length)],
    [t`Sessions`, (day) => day.sessions, 'number'],
    [t`Failed`, (day) => day.failed_sessions, 'number'],
    [t`Sent`, (day) => formatBytes(day.bytes_to_target), 'number'],
    [t`Received`, (day) => formatBytes(day.bytes_to_caller), 'number'],
  ], rows, t`No traffic in the last ${DAYS} days. New traffic appears within a minute.`));
}
