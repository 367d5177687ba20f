// The session list. Its filters are in the URL, and the gateways apply them.

import { get } from '../api.js';
import { el, pager } from '../dom.js';
import { exportButtons } from '../ui/export.js';
import { filterBar } from '../ui/forms.js';
import { callout, card, emptyState, pageHeader, richText } from '../ui/layout.js';
import { liveView } from '../live.js';
import { query, setQuery } from '../router.js';
import { chartPeriod, sessionChart } from './session-chart.js';
import { sessionTable } from './session-table.js';
import { outcomeLabel } from '../tables.js';
import { timeBounds, timeRangeFields } from '../ui/time-range.js';
import { t } from '../i18n.js';

/** @typedef {(changes: QueryParams) => void} ApplyFilters */
/**
 * @typedef {(Api.ListSessions & {problem?: undefined}) | (Partial<Api.ListSessions> & {problem: string})} SessionPage
 */

const PAGE_SIZE = 50;
const EXPORT_PAGE_SIZE = 1000;
/** @type {(keyof Api.Session)[]} */
const EXPORT_COLUMNS = [
  'id', 'trace_id', 'start_time', 'end_time', 'group', 'resource', 'caller_name', 'caller_address', 'agent_name',
  'gateway', 'outcome', 'message', 'bytes_to_target', 'bytes_to_caller',
];
/** @type {[name: string, label: string][]} */
const TEXT_FILTERS = [['group', t`Group`], ['resource', t`Resource`], ['agent', t`Agent`], ['caller', t`Caller`]];
// The chart adds a button for any other outcome that has occurred.
const COMMON_OUTCOMES = [
  'closed', 'caller_disconnected', 'token_expired', 'invalid_token', 'resource_not_allowed', 'caller_denied',
  'no_agent_available', 'tunnel_lost', 'denied', 'secret_not_allowed', 'dns_failed', 'refused', 'timeout',
  'unreachable', 'login_failed', 'login_unavailable', 'target_reset', 'terminated',
];
/** @type {Record<string, {label: string, parameters: QueryParams, empty: string}>} */
const VIEWS = {
  active: { label: t`Active`, parameters: {}, empty: t`No active sessions` },
  history: { label: t`History`, parameters: { omit_open: true }, empty: t`No ended sessions` },
  failed: { label: t`Failed`, parameters: { failed: true }, empty: t`No failed sessions` },
};

// The page with the sessions of all groups.
export const show = () => [
  pageHeader(t`Sessions`, { description: t`Connections from callers to resources, across all gateways.` }),
  sessionList(),
];

// The list for a page about one subject. `fixed` may have a `group`, `resource`, `agent` or `caller`.
/** @param {PageQuery} [fixed] */
export function sessionList(fixed = {}) {
  const pages = pager(() => list.refresh());
  const filters = el('div', {}, sessionFilters(fixed, reload));
  const chart = liveView((read) => loadCounts(read, fixed), ({ counts, period }) =>
    (counts ? sessionChart(counts, period, applyFilters) : []));
  /** @type {View} */
  const list = liveView((read) => loadPage(read, fixed, pages.token()), (page) => card('',
    viewTabs(applyFilters, exports), pageContent(page, fixed, applyFilters, reload),
    pages.buttons(page.next_page_token)));
  const exports = () => exportButtons({
    name: 'sessions',
    columns: EXPORT_COLUMNS.map(/** @returns {CsvColumn<Api.Session>} */ (name) => [name, (session) => session[name]]),
    fetchPage: async (token, values) => {
      const paging = { page_size: EXPORT_PAGE_SIZE, page_token: token };
      const page = await get('sessions', { ...listQuery(values, fixed), ...paging });
      return { rows: page.sessions, next: page.next_page_token };
    },
  });
  function reload() {
    // Open sessions have no outcome yet.
    if (query().outcome && currentView(query()) === 'active') setQuery({ view: 'history' });
    chart.refresh();
    pages.first();
  }
  /** @param {QueryParams} changes */
  function applyFilters(changes) {
    setQuery({ ...changes, failed: '' });
    filters.replaceChildren(sessionFilters(fixed, reload));
    reload();
  }
  return el('div', { class: 'parts' }, filters, chart, list);
}

/** @param {PageQuery} query */
function currentView({ view, failed, outcome }) {
  if (view && Object.hasOwn(VIEWS, view)) return view;
  return (failed === 'true' && 'failed') || (outcome && 'history') || 'active';
}

// The API's parameters for the filters that the chart and the table have in common.
/** @param {PageQuery} values @param {PageQuery} fixed */
function commonQuery(values, fixed) {
  const { search, group, resource, agent, caller } = { ...values, ...fixed };
  return { search, group, resource, agent, caller, ...timeBounds(values) };
}

/** @param {PageQuery} values @param {PageQuery} fixed */
const listQuery = (values, fixed) =>
  ({ ...commonQuery(values, fixed), outcome: values.outcome, ...VIEWS[currentView(values)].parameters });

// A filter that is half typed or names nothing is not worth the error banner.
/** @param {Error & {status: number}} error @returns {SessionPage | Promise<never>} */
const catchInvalidFilter = (error) =>
  ([400, 404, 409].includes(error.status) ? { problem: error.message } : Promise.reject(error));

/** @param {Read} read @param {PageQuery} fixed @param {string | undefined} token @returns {Promise<SessionPage>} */
function loadPage(read, fixed, token) {
  const paging = { page_size: PAGE_SIZE, page_token: token, omit_attempts: true };
  return read('sessions', { ...listQuery(query(), fixed), ...paging }).catch(catchInvalidFilter);
}

/** @param {Read} read @param {PageQuery} fixed */
async function loadCounts(read, fixed) {
  const filters = commonQuery(query(), fixed);
  const period = chartPeriod(filters);
  const counting = {
    include_closed: true, count_interval: `${period.step / 1000}s`, page_size: 1, omit_attempts: true,
  };
  const { counts } = await read('sessions', { ...filters, ...counting }).catch(catchInvalidFilter);
  return { counts, period };
}

/** @param {PageQuery} fixed @param {Action} onChange */
function sessionFilters(fixed, onChange) {
  const outcomes = [...new Set([...COMMON_OUTCOMES, query().outcome])].filter(Boolean)
    .map((code) => [code, outcomeLabel(code)]).sort(([, a], [, b]) => a.localeCompare(b));
  /** @param {string} name */
  const isImplied = (name) => fixed[name] || (name === 'group' && fixed.agent);
  return filterBar([
    ['search', t`Search`, { type: 'search', placeholder: t`Text or ID`, maxlength: 60 }],
    ...TEXT_FILTERS.filter(([name]) => !isImplied(name))
      .map(/** @returns {FilterSpec} */ (filter) => [...filter, { placeholder: t`Any` }]),
    ['outcome', t`Outcome`, { options: [['', t`Any`], ...outcomes] }],
    ...timeRangeFields(onChange),
  ], onChange);
}

/** @param {ApplyFilters} applyFilters @param {() => Child} exports */
function viewTabs(applyFilters, exports) {
  /** @param {[string, {label: string}]} entry */
  const tab = ([view, { label }]) => el('button', {
    type: 'button',
    'aria-current': view === currentView(query()) && 'true',
    onclick: () => applyFilters(view === 'active' ? { view, outcome: '' } : { view }),
  }, label);
  return el('div', { class: 'card-header' },
    el('div', { class: 'tabs', role: 'group', 'aria-label': t`View` }, Object.entries(VIEWS).map(tab)),
    el('div', { class: 'row' }, exports()));
}

/** @param {SessionPage} page @param {PageQuery} fixed @param {ApplyFilters} applyFilters @param {Action} refresh */
function pageContent({ sessions, unreachable, problem }, fixed, applyFilters, refresh) {
  if (problem !== undefined) return emptyState(t`No sessions match`, richText(problem));
  const view = currentView(query());
  const names = ['search', 'outcome', 'since', 'until', ...TEXT_FILTERS.map(([name]) => name)];
  const isFiltered = names.some((name) => query()[name]);
  /** @param {string} label @param {QueryParams} changes */
  const button = (label, changes) =>
    el('button', { type: 'button', class: 'quiet', onclick: () => applyFilters(changes) }, label);
  const empty = emptyState(VIEWS[view].empty,
    isFiltered ? t`No session in this view matches the filters.` : t`Sessions appear here as callers connect.`,
    view === 'active' && button(t`Show history`, { view: 'history' }),
    isFiltered && button(t`Clear filters`, Object.fromEntries(names.map((name) => [name, '']))));
  return [
    unreachable.map(({ gateway, message }) =>
      callout('warn', t`Sessions of gateway ${gateway} are missing: ${message}`)),
    sessionTable(sessions, { fixed, isActive: view === 'active', empty, refresh }),
  ];
}
