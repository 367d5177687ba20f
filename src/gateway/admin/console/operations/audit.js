// The audit log page.

import { get } from '../api.js';
import { actionCategories, describeEntry } from './audit-text.js';
import { colorBadge, el, table } from '../dom.js';
import { exportButtons } from '../ui/export.js';
import { filterBar } from '../ui/forms.js';
import { card, facts, pageHeader, richText } from '../ui/layout.js';
import { pagedList } from '../ui/paged-list.js';
import { href, query } from '../router.js';
import { groupOptions, qualifiedName } from '../access/scopes.js';
import { timeBounds, timeRangeFields } from '../ui/time-range.js';
import { t } from '../i18n.js';

const EXPORT_PAGE_SIZE = 500;
const TIME_FORMAT = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle: 'medium' });
/** @type {(keyof Api.AuditEntry)[]} */
const CSV_FIELDS = ['actor', 'actor_id', 'actor_address', 'action', 'subject', 'customer', 'group', 'outcome'];
/** @type {CsvColumn<Api.AuditEntry>[]} */
const CSV_COLUMNS = [
  ['id', (entry) => entry.id],
  ['time', (entry) => entry.create_time],
  ['event', (entry) => sentence(describeEntry(entry))],
  ...CSV_FIELDS.map(/** @returns {CsvColumn<Api.AuditEntry>} */ (key) => [key, (entry) => entry[key]]),
  ['changes', (entry) => entry.changes.join('\n')],
];

// Shows the page.
export async function show() {
  const groups = await groupOptions();
  const list = pagedList('audit', parameters, ({ entries }, isFiltered) => table(t`Audit log`, [
    [t`Event`, eventDetails, 'wide'],
    [t`Result`, (entry) => colorBadge(...describeEntry(entry).result)],
    [t`Scope`, ({ customer, group }) => (group ? qualifiedName(customer, group) : customer)],
    [t`Time`, (entry) => el('span', { class: 'soft nowrap' },
      TIME_FORMAT.format(new Date(/** @type {string} */ (entry.create_time))))],
  ], entries, isFiltered ? t`No entries match the filters.` : t`Nothing has been recorded yet.`));
  const filters = filterBar([
    ['search', t`Search`, { type: 'search', maxlength: 255 }],
    ['actor', t`Actor`, { type: 'search', maxlength: 255, placeholder: t`Full name or ID` }],
    ['action', t`Action`, choices('action', t`All actions`, actionCategories())],
    ['group', t`Group`, choices('group', t`All groups`, groups)],
    ...timeRangeFields(list.restart),
    ['failed', t`Failed only`, { type: 'checkbox' }],
  ], list.restart);
  return [
    pageHeader(t`Audit log`, {
      description: t`Changes and denied requests, newest first.`,
      actions: exportButtons({ name: 'audit', columns: CSV_COLUMNS, fetchPage }),
    }),
    card('', filters, list),
  ];
}

/** @param {PageQuery} query */
const parameters = ({ search, actor, action, group, failed, ...range }) =>
  ({ search, actor, action, group, failed, ...timeBounds(range) });

/** @param {{actor: string, predicate: string}} description */
const sentence = ({ actor, predicate }) => `${actor} ${predicate}`;

/** @param {string} token @param {PageQuery} filters */
async function fetchPage(token, filters) {
  const page = await get('audit', { ...parameters(filters), page_size: EXPORT_PAGE_SIZE, page_token: token });
  return { rows: page.entries, next: page.next_page_token };
}

// A link can filter by a value that is not among the options, such as one action or a deleted group.
/** @param {string} name @param {string} allLabel @param {string[][]} options */
function choices(name, allLabel, options) {
  const current = query()[name];
  const isListed = !current || options.some(([value]) => value === current);
  return { options: [['', allLabel], ...options, ...(isListed ? [] : [current])] };
}

/** @param {Api.AuditEntry} entry */
function eventDetails(entry) {
  const { actor, predicate } = describeEntry(entry);
  /** @param {'actor' | 'action'} name */
  const filterLink = (name) => el('a', { href: href('audit', { ...query(), [name]: entry[name] }) }, entry[name]);
  /** @param {string} line */
  const change = (line) => el('div', { class: { '+': 'good', '-': 'bad' }[line[0]] }, line);
  return el('details', { class: 'event' },
    el('summary', {}, el('strong', {}, actor), ' ', predicate),
    el('div', { class: 'parts' },
      entry.outcome !== 'ok' && el('p', {}, richText(entry.outcome)),
      facts([
        [t`Actor`, filterLink('actor')],
        [t`Action`, filterLink('action')],
        [t`Subject`, entry.subject],
        [t`Actor ID`, entry.actor_id],
        [t`Source address`, entry.actor_address],
        [t`Entry`, entry.id],
      ]),
      entry.changes.length > 0 && el('pre', { class: 'changes' }, entry.changes.map(change))));
}
